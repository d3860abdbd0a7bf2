//! Verifies that the handler in `examples/axum.rs` is cancel safe when a client disconnects
//! mid-insert and retries. Orders go to a real PostgreSQL server, and the lock is in memory.

use std::{net::SocketAddr, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    routing::{MethodRouter, post},
};
use redlocks_examples::axum::{AppState, order, order_with_lock};
use redlocks_tests::postgres::Postgres;
use sqlx::{Executor, PgPool};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    select,
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;

#[tokio::test]
async fn retry_after_client_disconnect_creates_one_order() {
    assert_eq!(orders_after_retry(post(order)).await, 1);
}

#[tokio::test]
async fn cancelled_handler_that_owns_guard_creates_duplicate_order() {
    let handler = |State((redlock, pool, _)): State<AppState>, Path(customer): Path<i64>| {
        order_with_lock(redlock, pool, customer)
    };
    assert_eq!(orders_after_retry(post(handler)).await, 2);
}

async fn orders_after_retry(handler: MethodRouter<AppState>) -> i64 {
    let server = Postgres::start().unwrap();
    server.sql(SLOW_TABLE).unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let router = Router::new()
        .route("/orders/{customer}", handler)
        .with_state((
            redlocks::testkit::redlock(1),
            pool.clone(),
            TaskTracker::new(),
        ));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, router).into_future());

    let mut blocker = pool.begin().await.unwrap();
    blocker
        .execute("SELECT pg_advisory_xact_lock(1)")
        .await
        .unwrap();

    let mut first = send_order(address).await;
    wait_for_inserts(&pool, 1).await;
    first.shutdown().await.unwrap();
    // axum closes the connection when it drops the handler.
    assert_eq!(read_response(first).await, "");

    select! {
        response = read_response(send_order(address).await) => {
            assert!(response.starts_with("HTTP/1.1 409 "), "{response}");
        }
        () = wait_for_inserts(&pool, 2) => {}
    }

    blocker.commit().await.unwrap();
    wait_for_inserts(&pool, 0).await;
    count(&pool, "SELECT count(*) FROM example_orders").await
}

/// A table whose inserts wait for an advisory lock and hold it until they commit.
const SLOW_TABLE: &str = "CREATE TABLE example_orders (
    customer BIGINT, delay TEXT DEFAULT pg_advisory_xact_lock_shared(1)::text)";

async fn wait_for_inserts(pool: &PgPool, expected: i64) {
    let running =
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock'";
    let wait = async {
        while count(pool, running).await != expected {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, wait).await.unwrap();
}

async fn count(pool: &PgPool, query: &str) -> i64 {
    sqlx::query_scalar(query).fetch_one(pool).await.unwrap()
}

async fn send_order(address: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"POST /orders/7 HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    stream
}

async fn read_response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    let read = timeout(TEST_TIMEOUT, stream.read_to_string(&mut response));
    read.await.unwrap().unwrap();
    response
}

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
