//! Nodes, connections, and waiting for conditions.

use std::time::{Duration, Instant};

use redlock_testkit::NodeExt;
use redlocks::{
    Redlock, RedlockBuilder,
    mysql::MySqlStore,
    node::{NodeError, Resource, Token, Ttl, Vote},
    records::RecordNode,
};
use redlocks_tests::mysql::MySql;
use sqlx::{Connection, Executor, MySqlConnection};

/// The server of the tests that also run on PostgreSQL.
pub(crate) type Database = MySql;
pub(crate) const HAS_NOTIFICATIONS: bool = false;

pub(crate) const MS: Duration = Duration::from_millis(1);
/// The time limit for a test that hangs.
pub(crate) const LONG: Duration = Duration::from_secs(60);
/// No lock with this TTL expires during a test.
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) fn open(url: &str) -> RecordNode {
    RecordNode::new(MySqlStore::open(url).unwrap())
}

/// Settings with which no lock is lost because the machine is busy.
pub(crate) fn builder() -> RedlockBuilder {
    let builder = Redlock::builder().ttl(HOUR);
    builder.node_timeout(LONG).timeout(LONG)
}

/// A client with its own connections, as another process would have.
pub(crate) fn redlock(url: &str) -> Redlock {
    builder().node(open(url)).build().unwrap()
}

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

/// Sends an acquire for an hour.
pub(crate) async fn acquire(
    node: &RecordNode,
    name: &str,
    holder: &str,
) -> Result<Vote, NodeError> {
    let token = Token::from_bytes(holder).unwrap();
    node.acquire(resource(name), &token, Ttl::new(HOUR).unwrap())
        .await
}

/// Creates the table of this URL, as an administrator would.
pub(crate) fn create_table(server: &MySql, url: &str) {
    let store = MySqlStore::open(url).unwrap();
    server.sql(&store.setup_sql()).unwrap();
}

/// Creates the user `app` with these privileges on the database, and returns its URL.
pub(crate) fn user_with(server: &MySql, privileges: &str) -> String {
    let sql = format!(
        "DROP USER IF EXISTS app; CREATE USER app IDENTIFIED BY '{PASSWORD}';
        GRANT {privileges} ON shop.* TO app"
    );
    server.sql(&sql).unwrap();
    server.url_of("app", PASSWORD)
}

pub(crate) const PASSWORD: &str = "s3same-0pen";

/// The SQL expression for the key of a lock's record.
pub(crate) fn key(name: &str) -> String {
    format!("LEFT(SHA2('{name}', 256), 60)")
}

/// Runs statements in a transaction, and leaves it open.
pub(crate) async fn begin_with(server: &MySql, sql: &str) -> MySqlConnection {
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    connection.execute(&*format!("BEGIN; {sql}")).await.unwrap();
    connection
}

/// Waits for a condition. Panics after [`LONG`].
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < LONG, "not within {LONG:?}: {description}");
        tokio::time::sleep(10 * MS).await;
    }
}
