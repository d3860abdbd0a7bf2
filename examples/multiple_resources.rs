//! Locks multiple resources together without risking a deadlock.
//!
//! `cargo run --example multiple_resources -- redis://127.0.0.1:6379`

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), redlocks::Error> {
    let redlock = redlocks::open(std::env::args().skip(1))?;

    let accounts = redlock.lock_all(["account:1", "account:2"]);
    let _guard = accounts.timeout(Duration::from_secs(5)).await?;
    println!("moving money from one account to the other");
    Ok(())
}
