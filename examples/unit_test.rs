//! Unit tests for code that uses locks. They need no server.
//!
//! `cargo test --example unit_test`

use redlocks::{Error, Redlock};

/// Returns whether it did the work.
async fn clean_up(redlock: &Redlock) -> Result<bool, Error> {
    let guard = redlock.lock("cleanup").try_acquire().await?;
    Ok(guard.is_some())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    println!(
        "cleaned up: {}",
        clean_up(&redlocks::testkit::redlock(3)).await?
    );
    Ok(())
}

#[tokio::test]
async fn only_one_process_cleans_up() -> Result<(), Error> {
    let redlock = redlocks::testkit::redlock(3);

    let other_process = redlock.lock("cleanup").await?;
    assert!(!clean_up(&redlock).await?);

    other_process.release().await;
    assert!(clean_up(&redlock).await?);
    Ok(())
}
