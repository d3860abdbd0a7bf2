//! Creating and sweeping the table, rows that others have locked, and the risks of a server.

use futures::{
    TryStreamExt,
    future::{join_all, try_join_all},
};
use redlocks::{
    mysql::MySqlStore,
    node::{FailureKind, LockNode, Vote},
    records::RecordStore,
};
use redlocks_tests::mysql::{MySql, MySqlOptions};
use tokio::select;

use crate::support::{
    acquire, begin_with, create_table, key_of, open, redlock, resource, wait_until,
};

#[tokio::test]
async fn reading_creates_and_writes_nothing() {
    let server = MySql::start().unwrap();
    let read = async || {
        let node = open(&server.url());
        node.connect().unwrap().await.unwrap();
        let redlock = redlock(&server.url());
        assert!(!redlock.is_locked("r").await.unwrap());
        assert_eq!(redlock.inspect("r").await.unwrap().waiting(), 0);
        let listed: Vec<_> = redlock.list("").unwrap().try_collect().await.unwrap();
        assert!(listed.is_empty());
    };
    read().await;
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "");

    create_table(&server, &server.url());
    server
        .sql("INSERT INTO redlocks VALUES ('old', 'x', 0)")
        .unwrap();
    read().await;
    assert_eq!(server.sql("SELECT id FROM redlocks").unwrap(), "old");
}

#[tokio::test]
async fn many_first_locks_create_the_table_and_one_is_granted() {
    let server = MySql::start().unwrap();
    // The second name is a reserved word.
    for table in ["redlocks", "lock", "t3"] {
        let url = format!("{}?table={table}", server.url());
        let client = async |number: u32| {
            acquire(&open(&url), "r", &number.to_string())
                .await
                .unwrap()
        };
        let votes = join_all((0..16).map(client)).await;
        let granted = votes.iter().filter(|&&vote| vote == Vote::granted());
        assert_eq!(granted.count(), 1, "{votes:?}");
    }
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "lock\nredlocks\nt3");
}

/// A sweep that waited for a row would keep its locks on other rows, and on the gaps between them.
#[tokio::test]
async fn the_sweep_deletes_old_rows_and_skips_a_locked_one() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    // This is more than one batch.
    let rows: Vec<_> = (0..300)
        .map(|number| format!("('old{number}', 'x', 0)"))
        .collect();
    let insert = format!("INSERT INTO redlocks VALUES {}", rows.join(","));
    server.sql(&insert).unwrap();
    let lock = "SELECT * FROM redlocks WHERE id = 'old150' FOR UPDATE";
    let _transaction = begin_with(&server, lock).await;

    let guard = redlock(&server.url()).lock("r").await.unwrap();
    let old = || server.sql("SELECT id FROM redlocks WHERE id LIKE 'old%'");
    wait_until("the rows are deleted", async || old().unwrap() == "old150").await;
    assert!(guard.release().await.is_released());
}

#[tokio::test]
async fn the_sweep_works_with_safe_updates() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    // MariaDB would accept the deletion of a single row.
    let old = "INSERT INTO redlocks VALUES ('a', 'x', 0), ('b', 'x', 0);
        SET GLOBAL sql_safe_updates = 1";
    server.sql(old).unwrap();
    let store = MySqlStore::open(server.url()).unwrap();
    let mut connection = store.connect().await.unwrap();
    assert_eq!(connection.sweep(10).await.unwrap(), 2);
}

/// A snapshot keeps deleted rows in the index, so each search of the sweep takes long.
#[tokio::test]
async fn no_release_waits_for_a_sweep_beside_a_long_snapshot() {
    let server = MySql::start().unwrap();
    let redlock = redlock(&server.url());
    // The search ends at the row that expires first, and locks it for a moment.
    let _first = redlock.lock("first").await.unwrap();
    let lock = |number: u32| redlock.lock(number.to_string()).into_future();
    let guards = try_join_all((0..50).map(lock)).await.unwrap();
    let fill = "INSERT INTO redlocks
        WITH RECURSIVE numbers AS (SELECT 1 AS n UNION SELECT n + 1 FROM numbers WHERE n < 100)
        SELECT CONCAT('old', a.n * 1000 + b.n), 'x', 1 FROM numbers AS a, numbers AS b";
    server.sql(fill).unwrap();
    let _snapshot = begin_with(&server, "SELECT COUNT(*) FROM redlocks").await;
    server
        .sql("DELETE FROM redlocks WHERE id LIKE 'old%'")
        .unwrap();

    let waits = || {
        server
            .sql("SHOW STATUS LIKE 'Innodb_row_lock_waits'")
            .unwrap()
    };
    let store = MySqlStore::open(server.url()).unwrap();
    let mut connection = store.connect().await.unwrap();
    let before = waits();
    let sweeps = async {
        loop {
            connection.sweep(256).await.unwrap();
        }
    };
    let releases = async {
        for guard in guards {
            assert!(guard.release().await.is_released());
        }
    };
    select! {
        () = sweeps => {}
        () = releases => {}
    }
    assert_eq!(waits(), before);
}

#[tokio::test]
async fn a_locked_row_does_not_delay_other_names() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    acquire(&node, "locked", "mine").await.unwrap();
    let lock = format!(
        "SELECT * FROM redlocks WHERE id = {} FOR UPDATE",
        key_of("locked")
    );
    let _transaction = begin_with(&server, &lock).await;

    // Each attempt waits for the row, and then fails.
    let blocked = async {
        loop {
            node.reset(&resource("locked")).await.unwrap_err();
        }
    };
    let waiting = || {
        let sql = "SELECT id FROM information_schema.processlist WHERE info LIKE 'UPDATE%'";
        server.sql(sql).unwrap()
    };
    let other_name = async || {
        let before = waiting();
        assert_eq!(
            acquire(&node, "other", "mine").await.unwrap(),
            Vote::granted()
        );
        assert!(node.reset(&resource("other")).await.unwrap().is_some());
        // Each attempt has a new connection.
        !before.is_empty() && waiting() == before
    };
    select! {
        () = blocked => {}
        () = wait_until("another name is served during one attempt", other_name) => {}
    }
}

#[tokio::test]
async fn unsafe_settings_are_risks_that_a_strict_node_rejects() {
    let options = MySqlOptions::new()
        .set("log_bin", "binlog")
        .set("sync_binlog", "1");
    let server = options.start().unwrap();
    for (change, expected) in [
        ("DO 0", &[][..]),
        ("SET GLOBAL sync_binlog = 0", &["non_durable_commits"]),
        (
            "SET GLOBAL sync_binlog = 1, GLOBAL innodb_flush_log_at_trx_commit = 2",
            &["non_durable_commits"],
        ),
        (
            "SET GLOBAL innodb_flush_log_at_trx_commit = 1; ALTER TABLE redlocks ENGINE = MyISAM",
            &["storage_engine"],
        ),
    ] {
        server.sql(change).unwrap();
        let node = open(&server.url());
        assert_eq!(acquire(&node, "r", "mine").await.unwrap(), Vote::granted());
        let kinds: Vec<_> = node.info().risks().map(|(kind, _)| kind).collect();
        assert_eq!(kinds, expected, "{change}");

        let strict = acquire(&node.strict(), "r", "mine").await;
        let expected = expected.first().map(|_| FailureKind::Misconfigured);
        assert_eq!(strict.err().map(|error| error.kind()), expected, "{change}");
    }
}
