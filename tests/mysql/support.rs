//! Nodes, connections, and waiting for conditions.

use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    mysql::MySqlStore,
    node::{NodeError, Resource, Token, Ttl, Vote},
    records::RecordNode,
};
use redlocks_tests::{backend::PASSWORD, mysql::MySql};
pub(crate) use redlocks_tests::{
    mysql::key_of,
    timeouts::{HOUR, LONG, MS, builder, wait_until},
};
use sqlx::{Connection, Executor, MySqlConnection};

pub(crate) fn open(url: &str) -> RecordNode {
    RecordNode::new(MySqlStore::open(url).unwrap())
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
    server.url_for("app", PASSWORD)
}

/// Runs statements in a transaction, and leaves it open.
pub(crate) async fn begin_with(server: &MySql, sql: &str) -> MySqlConnection {
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    connection.execute(&*format!("BEGIN; {sql}")).await.unwrap();
    connection
}
