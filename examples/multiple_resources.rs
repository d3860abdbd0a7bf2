//! Locks multiple resources together without risking a deadlock.
//!
//! `cargo run --example multiple_resources -- redis://127.0.0.1:6379`

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let accounts = redlock.lock_all(["lock:account:1", "lock:account:2"]);
    let guard = accounts.timeout(Duration::from_secs(5)).await?;
    // The task keeps the lock until the transfer is done, even if its caller is cancelled.
    let task = tokio::spawn(async move {
        println!("moving money from one account to the other");
        guard.release().await;
    });
    task.await?;
    Ok(())
}
