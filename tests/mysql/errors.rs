//! Verifies that a misconfigured server or account produces a clear error and no writes, against a
//! real MySQL or MariaDB server.

use redlocks::{
    node::{FailureKind, LockNode, NodeError, Vote},
    records::RecordNode,
};
use redlocks_tests::mysql::MySql;

use crate::support::{acquire, create_table, create_user, open, resource, rewrite_statements};

#[track_caller]
fn assert_error(error: &NodeError, kind: FailureKind, phrase: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(phrase), "{error}");
}

async fn assert_misconfigured(url: &str, phrase: &str) {
    let error = acquire(&open(url), "r", "mine").await.unwrap_err();
    assert_error(&error, FailureKind::Misconfigured, phrase);
}

#[tokio::test]
async fn auth_failure_and_unknown_database_are_reported() {
    let server = MySql::start().unwrap();
    create_user(&server, "ALL");
    assert_misconfigured(
        &server.url_for("app", "wrong"),
        "Access denied for user 'app'",
    )
    .await;
    assert_misconfigured(&(server.url() + "s"), "Unknown database 'shops'").await;
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "");
}

#[tokio::test]
async fn old_server_is_rejected_with_the_required_version() {
    let server = MySql::start().unwrap();
    // The server reports this as a syntax error, like MySQL 5.7.
    let url = rewrite_statements(&server, "SKIP LOCKED", "SKIP LOCKE_").await;
    let assert_rejected = async || {
        let error = open(&url).connect().unwrap().await.unwrap_err();
        assert_error(
            &error,
            FailureKind::Misconfigured,
            "MySQL 8.0 or MariaDB 10.6",
        );
    };
    assert_rejected().await;
    create_table(&server, &server.url());
    assert_rejected().await;
}

#[tokio::test]
async fn missing_privileges_are_named_and_create_is_only_needed_for_setup() {
    let server = MySql::start().unwrap();
    let needed = ["SELECT", "INSERT", "UPDATE", "DELETE"];
    assert_misconfigured(&create_user(&server, &needed.join(",")), "grant CREATE").await;
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "");

    create_table(&server, &server.url());
    for missing in needed {
        let others: Vec<_> = needed.into_iter().filter(|&name| name != missing).collect();
        assert_misconfigured(&create_user(&server, &others.join(",")), missing).await;
        assert_eq!(server.sql("SELECT * FROM redlocks").unwrap(), "");
    }

    let node = open(&create_user(&server, &needed.join(",")));
    assert_eq!(acquire(&node, "r", "mine").await.unwrap(), Vote::granted());
}

#[tokio::test]
async fn table_with_unexpected_columns_is_not_modified() {
    let server = MySql::start().unwrap();
    for columns in [
        "a INT, b TEXT, c INT",
        // Without a primary key, two clients could insert the same lock.
        "id VARBINARY(64), data LONGBLOB, keep_until BIGINT",
        "id VARCHAR(64) PRIMARY KEY, data TEXT, keep_until BIGINT",
    ] {
        let create = format!(
            "DROP TABLE IF EXISTS redlocks; CREATE TABLE redlocks ({columns});
            INSERT INTO redlocks VALUES (1, 2, 3)"
        );
        server.sql(&create).unwrap();
        assert_misconfigured(&server.url(), "the table redlocks has unexpected columns").await;
        assert_eq!(server.sql("SELECT * FROM redlocks").unwrap(), "1|2|3");
    }
}

/// Every request to a read-only server fails. The node has to enforce this, since the server still
/// lets administrators write and anyone read.
#[tokio::test]
async fn read_only_server_fails_reads_and_writes() {
    let server = MySql::start().unwrap();
    let urls = [server.url(), create_user(&server, "ALL")];
    let open_all = || urls.each_ref().map(|url| open(url));
    let assert_rejected = async |nodes: &[RecordNode]| {
        for node in nodes {
            for error in [
                // This request wouldn't write anything, because the lock is held.
                acquire(node, "held", "theirs").await.unwrap_err(),
                acquire(node, "free", "theirs").await.unwrap_err(),
                node.inspect(&resource("held")).await.unwrap_err(),
                node.list("", None).await.unwrap_err(),
                node.reset(&resource("held")).await.unwrap_err(),
            ] {
                assert_error(&error, FailureKind::Rejected, "read-only");
            }
        }
    };
    server.sql("SET GLOBAL read_only = 1").unwrap();
    assert_rejected(&open_all()).await;
    assert_eq!(server.sql("SHOW TABLES").unwrap(), "");

    server.sql("SET GLOBAL read_only = 0").unwrap();
    let connected = open_all();
    for node in &connected {
        assert_eq!(
            acquire(node, "held", "mine").await.unwrap(),
            Vote::granted()
        );
    }
    server.sql("SET GLOBAL read_only = 1").unwrap();
    let before = server.sql("SELECT * FROM redlocks").unwrap();
    assert_rejected(&connected).await;
    assert_rejected(&open_all()).await;
    assert_eq!(server.sql("SELECT * FROM redlocks").unwrap(), before);
}
