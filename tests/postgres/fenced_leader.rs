//! Runs the fenced leader from `docs/postgres.md` against a real PostgreSQL server, and verifies
//! that cancelling it doesn't affect other users of its SQLx pool.

use redlocks_tests::{
    postgres::Postgres,
    server::{Direction, Flow},
};
use sqlx::{Executor, postgres::PgPoolOptions};

use crate::support::{LONG, redlock, wait_until};

include!("fenced_leader/example.rs");

#[test]
fn book_matches_tested_example() {
    let example = include_str!("fenced_leader/example.rs");
    assert!(include_str!("../../docs/postgres.md").contains(example));
}

#[tokio::test]
async fn leader_cancelled_during_begin_loses_no_later_write() {
    assert!(write_survives_cancelled_begin(lead).await);
}

/// If an SQLx upgrade makes this test fail, update the affected versions in the book.
#[tokio::test]
async fn cancelled_begin_without_a_task_loses_later_write() {
    let lead = async |redlock: Redlock, pool: PgPool| {
        let body = async |_| drop(pool.begin().await.unwrap());
        redlock.leader("cleanup").run(body).await
    };
    assert!(!write_survives_cancelled_begin(lead).await);
}

/// Cancels `leader` while its `BEGIN` is in flight, and then inserts a row through the same pool.
/// Returns whether the acknowledged row still exists after the pool has closed.
async fn write_survives_cancelled_begin(
    leader: impl AsyncFnOnce(Redlock, PgPool) -> Result<(), redlocks::Error>,
) -> bool {
    let server = Postgres::start().unwrap();
    server.sql("CREATE TABLE orders (id int)").unwrap();
    let proxy = server.proxy().unwrap();
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .acquire_timeout(LONG)
        .connect_lazy(&proxy.url())
        .unwrap();

    proxy.on_request_containing("BEGIN", Direction::Replies, Flow::Hold);
    tokio::select! {
        result = leader(redlock(&server.url()), pool.clone()) => {
            panic!("the election exited: {result:?}");
        }
        () = wait_until("BEGIN is in flight", async || !proxy.is_armed()) => {}
    }
    proxy.heal().unwrap();

    pool.execute("INSERT INTO orders VALUES (1)").await.unwrap();
    pool.close().await;
    server.sql("SELECT count(*) FROM orders").unwrap() == "1"
}
