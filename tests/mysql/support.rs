//! Helpers for setting up MySQL nodes, users, tables and transactions.

use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    mysql::MySqlStore,
    node::{NodeError, Resource, Token, Ttl, Vote},
    records::RecordNode,
};
use redlocks_tests::{backend::PASSWORD, mysql::MySql};
pub(crate) use redlocks_tests::{
    mysql::key_literal,
    timeouts::{HOUR, LONG, MS, builder, wait_until},
};
use sqlx::{Connection, Executor, MySqlConnection};

pub(crate) fn open(url: &str) -> RecordNode {
    RecordNode::new(MySqlStore::open(url).unwrap())
}

/// Returns a client with its own connections, standing in for a separate process.
pub(crate) fn redlock(url: &str) -> Redlock {
    builder().node(open(url)).build().unwrap()
}

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

/// Sends an acquire request with a one-hour TTL.
pub(crate) async fn acquire(
    node: &RecordNode,
    name: &str,
    holder: &str,
) -> Result<Vote, NodeError> {
    let token = Token::from_bytes(holder).unwrap();
    node.acquire(resource(name), &token, Ttl::new(HOUR).unwrap())
        .await
}

/// Creates the lock table for `url`, as an administrator would.
pub(crate) fn create_table(server: &MySql, url: &str) {
    let store = MySqlStore::open(url).unwrap();
    server.sql(&store.setup_sql()).unwrap();
}

/// Creates the user `app` with the given database privileges and returns its URL.
pub(crate) fn create_user(server: &MySql, privileges: &str) -> String {
    let sql = format!(
        "DROP USER IF EXISTS app; CREATE USER app IDENTIFIED BY '{PASSWORD}';
        GRANT {privileges} ON shop.* TO app"
    );
    server.sql(&sql).unwrap();
    server.url_for("app", PASSWORD)
}

/// Runs `sql` in a new transaction and leaves the transaction open.
pub(crate) async fn begin_with(server: &MySql, sql: &str) -> MySqlConnection {
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    connection.execute(&*format!("BEGIN; {sql}")).await.unwrap();
    connection
}
