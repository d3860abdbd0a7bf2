//! Only one process at a time does the work.
//!
//! `cargo run --example quickstart` needs no server: it locks on five nodes in memory. `cargo run
//! --example quickstart -- redis://127.0.0.1:6379` locks on Redis. Start it twice at once.

use std::time::Duration;

use redlocks::Error;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let urls: Vec<String> = std::env::args().skip(1).collect();
    let redlock = if urls.is_empty() {
        redlocks::testkit::redlock(5)
    } else {
        redlocks::open(urls)?
    };

    println!("waiting for the lock");
    let guard = redlock.lock("nightly-report").await?;
    println!("working: no other process holds the lock");
    tokio::time::sleep(Duration::from_secs(1)).await;
    println!("{}", guard.release().await);
    Ok(())
}
