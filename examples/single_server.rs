//! Acquires a lock on a single Redis server. One server is enough to avoid duplicate work, but no
//! client can acquire a lock while it is down.
//!
//! `cargo run --example single_server -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let url = std::env::args()
        .nth(1)
        .unwrap_or("redis://127.0.0.1:6379".into());
    let redlock = redlocks::open(url)?;
    redlock.check().await?; // optional: fail fast on a wrong address or password

    redlock
        .lock("newsletter")
        .run(async |_| println!("sending the newsletter"))
        .await
}
