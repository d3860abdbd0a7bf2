//! Verifies that the node tolerates other sessions on a real PostgreSQL server, including
//! operators, dead clients and attackers.

use std::io::Write;

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{Fence, LockNode, Token, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;
use tokio::join;

use crate::support::{
    MS, acquire, acquire_sql, begin_with, config, connect, hour, is_held_by_another, open,
    resource, token, wait_until,
};

/// Returns a node that holds ten locks and stops retrying a locked row after five seconds.
async fn holder(server: &Postgres) -> PostgresNode {
    open(&server.url())
        .notify(&resource("setup"))
        .await
        .unwrap();
    let node = PostgresNode::new(config(&server.url()).response_timeout(5_000 * MS)).unwrap();
    for number in 0..10 {
        assert_eq!(
            acquire(&node, &format!("held{number}"), "mine").await,
            Vote::granted()
        );
    }
    node
}

/// Asserts that the node can concurrently renew its ten locks and acquire and release ten more.
async fn assert_other_locks_work(node: &PostgresNode) {
    let mine = token("mine");
    let work = async |number| {
        let name = format!("new{number}");
        let held = resource(&format!("held{number}"));
        let (renewed, acquired) = join!(
            node.extend(held, &mine, hour()),
            acquire(node, &name, "mine")
        );
        let released = node.release_and_notify(resource(&name), &mine).await;
        assert_eq!(
            [renewed.unwrap(), acquired, released.unwrap()],
            [Vote::granted(); 3]
        );
    };
    join_all((0..10).map(work)).await;
}

#[tokio::test]
async fn uncommitted_update_affects_only_its_own_rows() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    let mine = token("mine");
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    let update = "UPDATE redlocks.locks SET counter = 1 WHERE name IN ('r', 'setup')";
    let operator = begin_with(&server, update).await;

    let (renewed, ()) = join!(node.extend(resource("r"), &mine, hour()), async {
        let (free, ()) = join!(
            acquire(&node, "setup", "mine"),
            assert_other_locks_work(&node)
        );
        assert!(
            is_held_by_another(free),
            "a locked row must not count as an outage"
        );
        operator.batch_execute("ROLLBACK").await.unwrap();
    });
    assert_eq!(
        renewed.unwrap(),
        Vote::granted(),
        "the renewal should succeed once the row is unlocked"
    );
}

#[tokio::test]
async fn request_fails_with_clear_error_if_row_stays_locked() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    let _operator = begin_with(&server, "UPDATE redlocks.locks SET counter = 1").await;
    let mine = token("mine");
    let error = node.release(resource("held0"), &mine).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("another transaction has locked the row"),
        "{error}"
    );
}

#[tokio::test]
async fn connection_stalled_before_sync_affects_only_its_own_resources() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    let sql = format!("\0{}\0\0\0", acquire_sql("r", "dead"));
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    // Send Startup, Parse, Bind and Execute by hand, because no client library omits Sync.
    for (tag, body) in [
        ("", "\0\x03\0\0user\0postgres\0\0"),
        ("P", &sql),
        ("B", "\0\0\0\0\0\0\0\0"),
        ("E", "\0\0\0\0\0"),
    ] {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        socket
            .write_all(&[tag.as_bytes(), &length, body.as_bytes()].concat())
            .unwrap();
    }
    let sql = "SELECT count(*) FROM pg_stat_activity
        WHERE query LIKE '%dead%' AND backend_xid IS NOT NULL AND wait_event = 'ClientRead'";
    wait_until("the statement is waiting for Sync", async || {
        server.sql(sql).unwrap() == "1"
    })
    .await;

    let (vote, ()) = join!(acquire(&node, "r", "mine"), assert_other_locks_work(&node));
    assert!(is_held_by_another(vote));
    drop(socket);
    wait_until("the lock is free", async || {
        acquire(&node, "r", "mine").await == Vote::granted()
    })
    .await;
}

#[tokio::test]
async fn node_takes_no_advisory_locks() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    let _subscription = node.subscribe_to(&resource("r"), None).await.unwrap();
    let _unfinished = begin_with(&server, &acquire_sql("r", "theirs")).await;
    let sql = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
    assert_eq!(server.sql(sql).unwrap(), "0");
    assert!(!node.setup_sql().contains("advisory"));
}

#[tokio::test]
async fn release_succeeds_while_another_session_blocks_notify() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    let _subscription = node.subscribe_to(&resource("r"), None).await.unwrap();
    // Only the other session waits for this standby, and it holds the `NOTIFY` lock while it does.
    server.set("synchronous_commit", "local").unwrap();
    server.set("synchronous_standby_names", "absent").unwrap();
    let other = connect(&server).await;
    let is_waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    tokio::spawn(async move {
        let sql =
            "SET synchronous_commit = on; CREATE TABLE events (); NOTIFY events; DROP TABLE events";
        while other.batch_execute(sql).await.is_ok() {}
    });
    wait_until("NOTIFY is blocked", async || {
        server.sql(is_waiting).unwrap() == "1"
    })
    .await;

    let mine = token("mine");
    let (vote, ()) = join!(
        node.release_and_notify(resource("r"), &mine),
        assert_other_locks_work(&node)
    );
    assert_eq!(vote.unwrap(), Vote::granted());
    assert!(server.log().contains("lock timeout"));
}

#[tokio::test]
async fn oversized_token_does_not_fail_its_batch() {
    let server = Postgres::start().unwrap();
    let node = holder(&server).await;
    let long = Token::from_bytes([b'a'; 3_000]).unwrap();
    let (vote, ()) = join!(
        node.acquire(resource("r"), &long, hour()),
        assert_other_locks_work(&node)
    );
    assert!(vote.unwrap_err().to_string().contains("too long"));
}

#[tokio::test]
async fn no_function_or_operator_on_the_search_path_is_called() {
    let server = Postgres::start().unwrap();
    let mut traps = "CREATE FUNCTION trap() RETURNS boolean LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'a foreign function was called'; END $$;"
        .to_owned();
    for (signature, result) in [
        ("cardinality(text[])", "int"),
        ("cardinality(bytea[])", "int"),
        ("sha256(text)", "bytea"),
        ("sha256(bytea)", "bytea"),
        ("clock_timestamp()", "timestamptz"),
        ("current_setting(text)", "text"),
        ("to_regclass(text)", "regclass"),
        ("pg_is_in_recovery()", "boolean"),
        ("equal(bytea, bytea)", "boolean"),
        ("differ(text, text)", "boolean"),
    ] {
        traps += &format!(
            "CREATE FUNCTION public.{signature} RETURNS {result} LANGUAGE plpgsql
             AS $$ BEGIN PERFORM public.trap(); END $$;"
        );
    }
    traps += "CREATE OPERATOR public.= (FUNCTION = equal, LEFTARG = bytea, RIGHTARG = bytea);
        CREATE OPERATOR public.<> (FUNCTION = differ, LEFTARG = text, RIGHTARG = text);
        ALTER ROLE postgres SET search_path = public, pg_catalog";
    server.sql(&traps).unwrap();
    assert!(server.sql("SELECT sha256('')").is_err());

    let node = holder(&server).await;
    assert_other_locks_work(&node).await;
    let name = resource("r");
    let mine = token("mine");
    let _subscription = node.subscribe_to(&name, None).await.unwrap();
    node.acquire_fenced(&name, &mine, hour(), Fence::new(0))
        .await
        .unwrap();
    node.raise_fence(&name, &mine, Fence::new(1)).await.unwrap();
    let client = connect(&server).await;
    let pinned = client
        .query(&node.fence_sql(), &[&&b"r"[..], &&b"mine"[..]])
        .await;
    assert_eq!(pinned.unwrap().len(), 1);
    node.list("", None).await.unwrap();
    node.reset(&name).await.unwrap();
    server.sql("SELECT * FROM redlocks.locks_held").unwrap();
    assert_eq!(
        server
            .sql("SELECT count(*) FROM pg_proc WHERE prosecdef")
            .unwrap(),
        "0"
    );
}

#[tokio::test]
async fn default_privileges_do_not_expose_the_locks() {
    let server = Postgres::start().unwrap();
    let setup =
        "CREATE ROLE api; ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO api;
        ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO api";
    server.sql(setup).unwrap();
    holder(&server).await;
    let error = server
        .sql("SET ROLE api; SELECT token FROM redlocks.locks")
        .unwrap_err();
    assert!(error.to_string().contains("permission denied"), "{error}");
    let in_public = "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace";
    assert_eq!(server.sql(in_public).unwrap(), "0");
}
