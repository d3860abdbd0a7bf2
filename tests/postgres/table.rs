//! Verifies how the lock table is created, named, versioned and swept on a real PostgreSQL server.

use std::collections::BTreeSet;

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, Fence, KeyState, LockNode, LockPage, NodeResponse, ResourceSet, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;

use crate::support::{
    acquire, acquire_and_sweep, acquire_sql, advance_time, config, expire, hour,
    is_held_by_another, open, redlock, resource, rows, token, wait_until, with_test_timeouts,
};

#[tokio::test]
async fn concurrent_clients_create_table_without_errors() {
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

/// A free lock's row contains no infinite timestamps, which some drivers, such as psycopg 3, fail
/// to read.
#[tokio::test]
async fn free_locks_store_only_finite_timestamps() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let mine = token("mine");
    for name in ["released", "notified"] {
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    }
    let [released, notified, watched] = ["released", "notified", "watched"].map(resource);
    node.release(&released, &mine).await.unwrap();
    node.release_and_notify(&notified, &mine).await.unwrap();
    let _notifications = node.subscribe_to(&watched, None).await.unwrap();

    let table = server.sql("SELECT * FROM redlocks.locks").unwrap();
    assert_eq!(table.lines().count(), 3, "{table}");
    assert!(!table.contains("infinity"), "{table}");
}

#[tokio::test]
async fn missing_privileges_error_names_a_working_remedy() {
    let server = Postgres::start().unwrap();
    server
        .sql(r#"CREATE ROLE "My-App" LOGIN PASSWORD 'secret'"#)
        .unwrap();
    let node = open(&server.url_for("My-App", "secret"));
    let name = resource("r");
    for error in [
        node.inspect(&name).await.unwrap_err(),
        node.notify(&name).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), FailureKind::Misconfigured);
        let message = error.to_string();
        assert!(
            message.contains("?schema=") && message.contains("`redlock sql`"),
            "{message}"
        );
        assert_eq!(message.lines().count(), 1);
    }

    let setup = node.setup_sql();
    server.sql(&setup).unwrap();
    let error = node.inspect(&name).await.unwrap_err().to_string();
    assert!(error.contains("privileges to grant"), "{error}");
    for grant in setup.lines().filter(|line| line.contains("  GRANT ")) {
        server
            .sql(&grant[2..].replace("the_role", r#""My-App""#))
            .unwrap();
    }
    let _subscription = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    advance_time(&server, "1 hour");
    let node = open(&server.url_for("My-App", "secret"));
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    wait_until("the table is swept", async || rows(&server) == ["other"]).await;
}

#[tokio::test]
async fn reading_creates_nothing() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let name = resource("r");
    assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    assert_eq!(node.queue_length(&name).await.unwrap(), 0);
    assert_eq!(node.list("", None).await.unwrap(), LockPage::default());
    assert_eq!(
        server
            .sql("SELECT to_regnamespace('redlocks') IS NULL")
            .unwrap(),
        "t"
    );

    assert_eq!(
        acquire(&open(&server.url()), "r", "mine").await,
        Vote::granted()
    );
    assert_ne!(node.inspect(&name).await.unwrap(), KeyState::Free);
}

#[tokio::test]
async fn names_are_human_readable_and_view_hides_token() {
    let server = Postgres::start().unwrap();
    let redlock = redlock(&server.url());
    let _guard = redlock.lock("Bücher:7").owner("web-3").await.unwrap();
    redlock.lock("a\\b\0").await.unwrap().release().await;
    assert_eq!(rows(&server), ["Bücher:7", r"a\\b\000"]);

    let grant = "CREATE ROLE operator; GRANT USAGE ON SCHEMA redlocks TO operator;
        GRANT SELECT ON redlocks.locks_held TO operator";
    server.sql(grant).unwrap();
    let view = "SET ROLE operator; SELECT to_jsonb(held) - 'expires_at' - 'held_since' FROM redlocks.locks_held AS held";
    assert_eq!(
        server.sql(view).unwrap(),
        r#"{"name": "Bücher:7", "holder": "web-3", "waiting": 0}"#
    );

    let reserve = "UPDATE redlocks.locks SET expires_at = '-infinity', reserved_until = 'infinity',
        reserved_for = '000000000000001:0000000000:00100' WHERE name = 'Bücher:7'";
    server.sql(reserve).unwrap();
    assert_eq!(
        server.sql(view).unwrap(),
        r#"{"name": "Bücher:7", "holder": null, "waiting": 1}"#
    );
}

#[tokio::test]
async fn name_outside_database_encoding_can_be_locked_and_listed() {
    let server = Postgres::start().unwrap();
    server
        .sql("CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1'")
        .unwrap();
    let node = open(&format!(
        "postgres://postgres@127.0.0.1:{}/latin",
        server.port()
    ));
    assert_eq!(acquire(&node, "鍵 é", "mine").await, Vote::granted());
    let page = node.list("", None).await.unwrap();
    assert_eq!(page.locks[0].resource, resource("鍵 é"));
}

#[tokio::test]
async fn incompatible_table_format_is_rejected() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    server
        .sql(&node.setup_sql().replace("_format_1", "_format_2"))
        .unwrap();
    let error = node.notify(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured);
    assert!(
        error.to_string().contains("incompatible version"),
        "{error}"
    );
}

#[tokio::test]
async fn two_routine_versions_share_the_table() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let run_as_v2 = |sql: String| server.sql(&sql.replace("_v1_", "_v2_")).unwrap();
    run_as_v2(node.setup_sql());
    assert!(run_as_v2(acquire_sql("theirs", "new")).contains("granted"));

    assert!(is_held_by_another(acquire(&node, "theirs", "old").await));
    assert_eq!(acquire(&node, "mine", "old").await, Vote::granted());
    assert!(!run_as_v2(acquire_sql("mine", "new")).contains("granted"));
}

#[tokio::test]
async fn setup_is_idempotent_and_keeps_locks() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    server.sql(&node.setup_sql()).unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    server.sql(&node.setup_sql()).unwrap();
    assert!(is_held_by_another(acquire(&node, "r", "theirs").await));
}

#[tokio::test]
async fn multi_lock_creates_exactly_the_missing_rows() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "b", "mine").await, Vote::granted());
    assert_eq!(acquire(&node, "d", "past").await, Vote::granted());
    node.release(resource("d"), &token("past")).await.unwrap();

    let names = ResourceSet::new(["a", "b", "c", "d", "e"].map(resource)).unwrap();
    let vote = node.acquire(&names, &token("mine"), hour()).await;
    assert_eq!(vote.unwrap(), Vote::granted());
    let held = "SELECT string_agg(name, '' ORDER BY name) FROM redlocks.locks_held";
    assert_eq!(server.sql(held).unwrap(), "abcde");
}

#[tokio::test]
async fn list_skips_unused_rows_on_the_server() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for name in ["nightly", "weekly"] {
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    }
    let old = "INSERT INTO redlocks.locks (id, name, token, expires_at, counter, sweep_at)
        SELECT sha256(int4send(n)), 'nightly' || n, '', '-infinity', n, 'infinity'
        FROM generate_series(1, 100000) AS n";
    server.sql(old).unwrap();
    let mut pages = vec![node.list("nightly", None).await.unwrap()];
    while let Some(next) = &pages.last().unwrap().next {
        pages.push(node.list("nightly", Some(next)).await.unwrap());
    }
    assert_eq!(pages.len(), 11);
    let locks = pages.iter().flat_map(|page| &page.locks);
    let names: Vec<_> = locks.map(|lock| lock.resource.as_str()).collect();
    assert_eq!(names, ["nightly"]);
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
        let by_config = with_test_timeouts(config(&server.url()).schema(schema).table(table));
        assert_eq!(acquire(&by_url, "r", table).await, Vote::granted());
        assert!(is_held_by_another(acquire(&by_config, "r", "other").await));
        let sql = format!(r#"SELECT convert_from(token, 'UTF8') FROM "{schema}"."{table}""#);
        assert_eq!(server.sql(&sql).unwrap(), table);
    }
}

/// PostgreSQL rejects a `FROM` clause in which the table has the same name as an alias.
#[test]
fn table_named_like_an_alias_in_the_setup_sql_works_or_is_refused_up_front() {
    let server = Postgres::start().unwrap();
    let sql = open(&server.url()).setup_sql();
    let alias = |rest: &str| {
        let mut words = rest.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        words
            .next()
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
    };
    let aliases: BTreeSet<_> = sql.split(" AS ").skip(1).filter_map(alias).collect();
    let mut refused = Vec::new();
    for alias in aliases {
        match PostgresNode::new(config(&server.url()).table(&alias)) {
            Ok(node) => drop(server.sql(&node.setup_sql()).expect(&alias)),
            Err(error) => {
                assert!(error.to_string().contains("choose another name"), "{error}");
                refused.push(alias);
            }
        }
    }
    assert_eq!(refused, ["description", "moment", "state"]);
}

#[tokio::test]
async fn search_path_does_not_affect_which_table_is_used() {
    let server = Postgres::start().unwrap();
    server.sql("CREATE SCHEMA other").unwrap();
    let other = open(&format!("{}?options=-csearch_path%3Dother", server.url()));
    assert_eq!(acquire(&other, "r", "first").await, Vote::granted());
    let vote = acquire(&open(&server.url()), "r", "second").await;
    assert!(is_held_by_another(vote));
}

#[tokio::test]
async fn sweep_removes_unused_rows_and_keeps_held_locks() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    node.notify(&resource("released")).await.unwrap();
    for name in ["expired", "held"] {
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    }
    expire(&server, "expired");
    advance_time(&server, "30 minutes");
    acquire_and_sweep(&server, "new").await;
    assert_eq!(rows(&server), ["held", "new"]);
    assert!(is_held_by_another(acquire(&node, "held", "theirs").await));

    // A later sweep revisits the rows that were still in use.
    advance_time(&server, "2 hours");
    acquire_and_sweep(&server, "last").await;
    assert_eq!(rows(&server), ["last"]);
}

#[tokio::test]
async fn fencing_tokens_stay_monotonic_after_row_is_swept() {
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
    // Raise the counter as far ahead of the clock as it can go.
    let raised = Fence::new(next_fence(&node).await.get() + 3 * DAY);
    let vote = node.raise_fence(&name, &mine, raised).await.unwrap();
    assert_eq!(vote, Vote::granted().with_fence(raised));
    node.release(&name, &mine).await.unwrap();

    // We can't advance the server's clock, so backdate the rows instead.
    for days in 1..=30_u64 {
        advance_time(&server, "24 hours");
        acquire_and_sweep(&server, &days.to_string()).await;
        if !rows(&server).contains(&"r".to_owned()) {
            assert!(next_fence(&node).await.get() + days * DAY > raised.get());
            return;
        }
    }
    panic!("the row still exists after a month");
}
