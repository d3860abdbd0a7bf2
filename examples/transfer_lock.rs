//! Acquires a lock in one process and hands it to another, which does the work and releases it.
//!
//! `cargo run --example transfer_lock --features serde -- redis://127.0.0.1:6379`

use std::{env, error::Error, process::Command};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let urls: Vec<String> = env::args().skip(1).collect();
    let redlock = redlocks::open(&urls)?;

    if let Ok(lease) = env::var("LEASE") {
        let guard = redlock.adopt(&serde_json::from_str(&lease)?).await?;
        let work = async { println!("the worker holds {:?}", guard.resource()) };
        guard.while_held(work).await?; // stops the work if the lock is lost
        println!("the worker {}", guard.release().await);
        return Ok(());
    }

    // The lease is all that another process needs to adopt the lock. Treat it as a secret, because
    // anyone who has it can release the lock.
    let lease = redlock.lock("lock:video:7").await?.into_lease();
    let status = Command::new(env::current_exe()?)
        .args(&urls)
        .env("LEASE", serde_json::to_string(&lease)?)
        .status()?;
    if !status.success() {
        return Err(format!("the worker failed: {status}").into());
    }
    Ok(())
}
