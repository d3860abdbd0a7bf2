//! Creating, naming and sweeping the table.

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, Fence, LockNode, NodeResponse, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;

use crate::support::{
    acquire, config, expire, hour, is_held_by_another, open, pass_time, patient, resource, rows,
    token, wait_until,
};

#[tokio::test]
async fn clients_that_start_together_create_the_table_without_errors() {
    let server = Postgres::start().unwrap();
    for (table, level) in [("a", "read committed"), ("b", "serializable")] {
        server.set("default_transaction_isolation", level).unwrap();
        let url = format!("{}?table={table}", server.url());
        let client = async |number: u32| acquire(&open(&url), "r", &number.to_string()).await;
        let votes = join_all((0..6).map(client)).await;
        let granted = votes.iter().filter(|vote| **vote == Vote::granted());
        assert_eq!(granted.count(), 1, "{votes:?}");
    }
}

#[tokio::test]
async fn a_role_that_cannot_create_the_table_gets_the_sql_for_an_administrator() {
    let server = Postgres::start().unwrap();
    let setup = r#"CREATE ROLE "My-App" LOGIN PASSWORD 'secret';
        REVOKE CREATE ON SCHEMA public FROM PUBLIC"#;
    server.sql(setup).unwrap();
    let node = open(&server.url_of("My-App", "secret"));
    let name = resource("r");
    let error = node.inspect(&name).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    let message = error.to_string();
    let (reason, sql) = message.split_once("\n\n").unwrap();
    assert!(reason.contains("permission denied"), "{reason}");

    server.sql(sql).unwrap();
    wait_until("the node votes", async || node.inspect(&name).await.is_ok()).await;
    let _subscription = node.subscribe(&name).await.unwrap();
    node.notify(&name).await.unwrap();
    pass_time(&server, "1 hour");
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    assert_eq!(rows(&server), ["other"]);
}

#[tokio::test]
async fn the_setup_can_run_again_and_keeps_the_locks() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    server.sql(&node.setup_sql()).unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.sql(&node.setup_sql()).unwrap();
    assert!(is_held_by_another(acquire(&node, "r", "theirs").await));
}

#[tokio::test]
async fn a_dropped_table_is_created_again() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.sql("DROP TABLE redlocks").unwrap();
    node.acquire(&name, &mine, hour()).await.unwrap_err();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
}

#[tokio::test]
async fn each_schema_and_table_has_its_own_locks() {
    let server = Postgres::start().unwrap();
    server.sql(r#"CREATE SCHEMA "My-App""#).unwrap();
    let longest = "t".repeat(48);
    // `order` is a keyword.
    for (schema, table) in [
        ("public", "redlocks"),
        ("public", "order"),
        ("My-App", "redlocks"),
        ("My-App", &longest),
    ] {
        let by_url = open(&format!("{}?schema={schema}&table={table}", server.url()));
        let by_config = patient(config(&server.url()).schema(schema).table(table));
        assert_eq!(acquire(&by_url, "r", table).await, Vote::granted());
        assert!(is_held_by_another(acquire(&by_config, "r", "other").await));
        let sql = format!(r#"SELECT convert_from(token, 'UTF8') FROM "{schema}"."{table}""#);
        assert_eq!(server.sql(&sql).unwrap(), table);
    }
}

#[tokio::test]
async fn the_search_path_does_not_select_the_table() {
    let server = Postgres::start().unwrap();
    server.sql("CREATE SCHEMA other").unwrap();
    let other = open(&format!("{}?options=-csearch_path%3Dother", server.url()));
    assert_eq!(acquire(&other, "r", "first").await, Vote::granted());
    let vote = acquire(&open(&server.url()), "r", "second").await;
    assert!(is_held_by_another(vote));
}

#[tokio::test]
async fn grants_remove_unused_rows_and_keep_held_locks() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    node.notify(&resource("released")).await.unwrap();
    for name in ["expired", "held"] {
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    }
    expire(&server, "expired");
    pass_time(&server, "30 minutes");
    assert_eq!(acquire(&node, "new", "mine").await, Vote::granted());
    assert_eq!(rows(&server), ["held", "new"]);
    assert!(is_held_by_another(acquire(&node, "held", "theirs").await));

    // A row that was in use is examined again.
    pass_time(&server, "2 hours");
    assert_eq!(acquire(&node, "last", "mine").await, Vote::granted());
    assert_eq!(rows(&server), ["last"]);
}

#[tokio::test]
async fn fences_do_not_go_back_when_their_row_is_removed() {
    async fn next_fence(node: &PostgresNode) -> Fence {
        let name = resource("r");
        let mine = token("mine");
        let vote = node.acquire_fenced(&name, &mine, hour(), Fence::new(0));
        NodeResponse::Vote(vote.await.unwrap()).fence().unwrap()
    }
    const DAY: u64 = 86_400_000_000;

    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    let mine = token("mine");
    // As far ahead of the clock as a counter can be.
    let raised = Fence::new(next_fence(&node).await.get() + 3 * DAY);
    let vote = node.raise_fence(&name, &mine, raised).await.unwrap();
    assert_eq!(vote, Vote::granted().with_fence(raised));
    node.release(&name, &mine).await.unwrap();

    // The clock of the server cannot be advanced, so everything else is moved back.
    for days in 1..=30_u64 {
        pass_time(&server, "24 hours");
        node.notify(&resource(&days.to_string())).await.unwrap();
        if !rows(&server).contains(&"r".to_owned()) {
            assert!(next_fence(&node).await.get() + days * DAY > raised.get());
            return;
        }
    }
    panic!("the row still exists after a month");
}
