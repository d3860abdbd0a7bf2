//! One Redis server. This is enough to avoid duplicate work. While the server is down, no client
//! can get a lock.
//!
//! `cargo run --example one_server -- redis://127.0.0.1:6379`

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let url = std::env::args()
        .nth(1)
        .unwrap_or("redis://127.0.0.1:6379".into());
    let redlock = redlocks::open(url)?;
    redlock.check().await?; // optional: reports a wrong address or password now

    redlock
        .lock("newsletter")
        .run(async |_lease| println!("sending the newsletter"))
        .await
}
