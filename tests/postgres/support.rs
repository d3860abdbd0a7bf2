//! Helpers for opening PostgreSQL nodes and connections, sending requests and manipulating the lock
//! table.

use redlocks::{
    Redlock,
    node::{LockNode, Operation, Refusal, Request, Resource, Ticket, Token, Ttl, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::postgres::Postgres;
pub(crate) use redlocks_tests::timeouts::{HOUR, LONG, MS, builder, wait_until};
use tokio_postgres::{Client, NoTls};

/// Creates a node with generous timeouts, so that tests pass on a loaded machine.
pub(crate) fn with_test_timeouts(config: impl Into<PostgresConfig>) -> PostgresNode {
    let config = config.into().connect_timeout(LONG).response_timeout(LONG);
    PostgresNode::new(config).unwrap()
}

pub(crate) fn config(url: &str) -> PostgresConfig {
    PostgresConfig::new(url).unwrap()
}

pub(crate) fn open(url: &str) -> PostgresNode {
    with_test_timeouts(config(url))
}

pub(crate) fn deadpool(url: &str) -> deadpool_postgres::Pool {
    let manager = deadpool_postgres::Manager::new(url.parse().unwrap(), NoTls);
    deadpool_postgres::Pool::builder(manager)
        .max_size(1)
        .build()
        .unwrap()
}

/// Returns a client with its own connections, standing in for a separate process.
pub(crate) fn redlock(url: &str) -> Redlock {
    builder().node(open(url)).build().unwrap()
}

/// Opens a raw connection for the test's own statements.
pub(crate) async fn connect(server: &Postgres) -> Client {
    let (client, connection) = tokio_postgres::connect(&server.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

pub(crate) fn token(text: &str) -> Token {
    Token::from_bytes(text).unwrap()
}

pub(crate) fn hour() -> Ttl {
    Ttl::new(HOUR).unwrap()
}

/// Sends an acquire request with a one-hour TTL and returns the vote, panicking on error.
pub(crate) async fn acquire(node: &impl LockNode, name: &str, holder: &str) -> Vote {
    use redlock_testkit::NodeExt;

    let vote = node.acquire(resource(name), &token(holder), hour()).await;
    vote.unwrap()
}

/// Sends an acquire request like [`acquire`], but with a queue ticket and the token `waiter`.
pub(crate) async fn acquire_with_ticket(node: &impl LockNode, name: &str, ticket: Ticket) -> Vote {
    let acquire = Operation::Acquire {
        ttl: hour(),
        fence: None,
    };
    let request = Request::new(resource(name), token("waiter"), acquire).with_ticket(ticket);
    node.call(&request).await.unwrap().vote
}

pub(crate) const fn is_held_by_another(vote: Vote) -> bool {
    matches!(vote, Vote::Refused(Refusal::HeldByAnother { .. }))
}

/// Expires a lock, as if its TTL had elapsed.
pub(crate) fn expire(server: &Postgres, name: &str) {
    let sql = format!(
        "UPDATE redlocks.locks SET expires_at = clock_timestamp() WHERE name = '{name}' RETURNING 1"
    );
    assert_eq!(server.sql(&sql).unwrap(), "1");
}

/// Backdates every row, as if `interval` had elapsed.
pub(crate) fn advance_time(server: &Postgres, interval: &str) {
    let times = [
        "expires_at",
        "reserved_until",
        "queue_expires_at",
        "released_at",
        "watched_until",
        "announced_at",
        "sweep_at",
    ];
    let changes = times.map(|time| format!("{time} = {time} - interval '{interval}'"));
    let sql = format!("UPDATE redlocks.locks SET {}", changes.join(", "));
    server.sql(&sql).unwrap();
}

/// Acquires a lock with a new client, which triggers a sweep, and waits for the sweep to finish.
pub(crate) async fn acquire_and_sweep(server: &Postgres, name: &str) {
    let node = open(&server.url());
    assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    // This request queues behind the sweep.
    node.inspect(&resource(name)).await.unwrap();
}

/// Returns the statement that a node would send to acquire a lock for an hour.
pub(crate) fn acquire_sql(name: &str, holder: &str) -> String {
    let request = format!(r#""names": ["{name}"], "token": "{holder}", "millis": 3600000"#);
    format!(r#"CALL redlocks.locks_v1_run('[{{"op": "acquire", {request}}}]', NULL)"#)
}

/// Runs `sql` in a new transaction and leaves the transaction open.
pub(crate) async fn begin_with(server: &Postgres, sql: &str) -> Client {
    let client = connect(server).await;
    let sql = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {sql}");
    client.batch_execute(&sql).await.unwrap();
    client
}

/// Returns the resource names in the lock table, sorted.
pub(crate) fn rows(server: &Postgres) -> Vec<String> {
    let names = server.sql("SELECT name FROM redlocks.locks ORDER BY name");
    names.unwrap().lines().map(str::to_owned).collect()
}

/// Waits until some statement is blocked on a PostgreSQL lock.
pub(crate) async fn wait_until_blocked(server: &Postgres) {
    let sql = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";
    let is_blocked = async || server.sql(sql).unwrap() == "t";
    wait_until("a statement is blocked", is_blocked).await;
}
