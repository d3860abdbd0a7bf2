//! An axum handler that accepts only one order per customer, even if the client disconnects and
//! retries. Orders are stored in the PostgreSQL database at `DATABASE_URL`.
//!
//! `cargo run --example axum --features web -- redis://127.0.0.1:6379`

use std::{env, error::Error, io, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use redlocks::Redlock;
use sqlx::PgPool;
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = redlocks::open(env::args().skip(1))?;
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to a postgres:// URL")?;
    let pool = PgPool::connect(&url).await?;
    let create = "CREATE TABLE IF NOT EXISTS example_orders (customer BIGINT)";
    sqlx::query(create).execute(&pool).await?;

    let tasks = TaskTracker::new();
    let router = Router::new()
        .route("/orders/{customer}", post(order))
        .with_state((redlock.clone(), pool, tasks.clone()));
    let shutdown = shutdown_signal()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("listening on {}", listener.local_addr()?);
    let server = axum::serve(listener, router);
    server.with_graceful_shutdown(shutdown).await?;

    // axum's graceful shutdown doesn't wait for tasks whose clients have disconnected.
    tasks.close();
    tasks.wait().await;
    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

/// The router's shared state.
pub type AppState = (Redlock, PgPool, TaskTracker);

/// Handles an order. If the client disconnects, axum cancels this future, which would release the
/// lock without stopping an in-flight insert. To prevent that, a spawned task owns both the guard
/// and the work.
pub async fn order(
    State((redlock, pool, tasks)): State<AppState>,
    Path(customer): Path<i64>,
) -> StatusCode {
    let task = tasks.spawn(order_with_lock(redlock, pool, customer));
    task.await.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Waits up to two seconds for the customer's lock, and holds it until the order is stored.
pub async fn order_with_lock(redlock: Redlock, pool: PgPool, customer: i64) -> StatusCode {
    let lock = redlock.lock(format!("lock:customer:{customer}"));
    let guard = match lock.timeout(Duration::from_secs(2)).await {
        Ok(guard) => guard,
        Err(error) if error.is_contended() => return StatusCode::CONFLICT,
        Err(error) if error.is_transient() => return StatusCode::SERVICE_UNAVAILABLE,
        Err(error) => {
            eprintln!("failed to acquire the lock: {error}");
            return StatusCode::INTERNAL_SERVER_ERROR;
        }
    };
    match guard.while_held(insert_first_order(&pool, customer)).await {
        Ok(Ok(())) => StatusCode::OK,
        Ok(Err(error)) => {
            eprintln!("failed to store the order: {error}");
            StatusCode::INTERNAL_SERVER_ERROR
        }
        Err(_lost) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn insert_first_order(pool: &PgPool, customer: i64) -> sqlx::Result<()> {
    let find = sqlx::query("SELECT 1 FROM example_orders WHERE customer = $1");
    if find.bind(customer).fetch_all(pool).await?.is_empty() {
        let insert = sqlx::query("INSERT INTO example_orders VALUES ($1)");
        insert.bind(customer).execute(pool).await?;
    }
    Ok(())
}

/// Resolves on SIGTERM or Ctrl-C.
#[cfg(unix)]
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Resolves on Ctrl-C.
#[cfg(not(unix))]
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    use futures::FutureExt;

    Ok(tokio::signal::ctrl_c().map(drop))
}
