//! Verifies table creation, sweeping, row lock handling and the detection of unsafe settings
//! against a real MySQL or MariaDB server.

use std::time::Duration;

use futures::{
    TryStreamExt,
    future::{join_all, try_join_all},
};
use redlocks::{
    mysql::MySqlStore,
    node::{FailureKind, LockNode, NodeError, Vote, async_trait},
    records::{RecordConnection, RecordNode, RecordStore},
};
use redlocks_tests::mysql::{MySql, MySqlOptions};
use tokio::select;

use crate::support::{
    acquire, begin_with, builder, create_table, key_literal, open, redlock, resource, wait_until,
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
async fn concurrent_first_acquires_create_table_and_one_wins() {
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

/// The sweep skips a row that another transaction has locked. If it waited for the row, it would
/// hold its other row and gap locks in the meantime.
#[tokio::test]
async fn sweep_deletes_old_rows_and_skips_locked_row() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    // Insert more rows than fit in one batch.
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
async fn sweep_works_with_sql_safe_updates() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    // Use two rows, because MariaDB allows a single-row delete regardless.
    let old = "INSERT INTO redlocks VALUES ('a', 'x', 0), ('b', 'x', 0);
        SET GLOBAL sql_safe_updates = 1";
    server.sql(old).unwrap();
    let store = MySqlStore::open(server.url()).unwrap();
    let mut connection = store.connect().await.unwrap();
    assert_eq!(connection.sweep(10).await.unwrap(), 2);
}

/// A store whose node only sweeps after its first request.
struct SweptOnce(MySqlStore);

#[async_trait]
impl RecordStore for SweptOnce {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        self.0.connect().await
    }

    fn sweep_interval(&self) -> Duration {
        Duration::MAX
    }
}

/// Releases never wait for a sweep's row locks, even when the sweep is slow. An open snapshot keeps
/// deleted rows in the index, which slows down every scan the sweep makes.
#[tokio::test]
async fn sweep_does_not_block_releases_during_long_snapshot() {
    let server = MySql::start().unwrap();
    // The server counts all lock waits together, including those between two concurrent sweeps.
    let node = RecordNode::new(SweptOnce(MySqlStore::open(server.url()).unwrap()));
    let redlock = builder().node(node).build().unwrap();
    // The scan stops at the row that expires first, and locks it briefly.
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
async fn locked_row_does_not_delay_other_resources() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    acquire(&node, "locked", "mine").await.unwrap();
    let lock = format!(
        "SELECT * FROM redlocks WHERE id = {} FOR UPDATE",
        key_literal("locked")
    );
    let _transaction = begin_with(&server, &lock).await;

    // Each attempt blocks on the row and eventually fails.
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
        // Each attempt uses a new connection, so the same ID means it's still the same attempt.
        !before.is_empty() && waiting() == before
    };
    select! {
        () = blocked => {}
        () = wait_until("another resource is served while an attempt is blocked", other_name) => {}
    }
}

#[tokio::test]
async fn unsafe_settings_are_reported_and_strict_mode_rejects_them() {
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
