//! An axum handler that processes one order per customer at a time.
//!
//! `cargo run --example axum --features web -- redis://127.0.0.1:6379`

use std::{error::Error, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use redlocks::Redlock;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = redlocks::open(std::env::args().skip(1))?;
    let router = Router::new()
        .route("/orders/{customer}", post(order))
        .with_state(redlock);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("listening on {}", listener.local_addr()?);
    Ok(axum::serve(listener, router).await?)
}

async fn order(
    State(redlock): State<Redlock>,
    Path(customer): Path<String>,
) -> Result<String, (StatusCode, String)> {
    let lock = redlock
        .lock(format!("customer:{customer}"))
        .timeout(Duration::from_secs(1));
    let _guard = lock.await.map_err(|error| {
        let is_busy = error.is_contended();
        let status = if is_busy {
            StatusCode::CONFLICT
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        (status, error.to_string())
    })?;
    Ok(format!("ordered for {customer}\n"))
}
