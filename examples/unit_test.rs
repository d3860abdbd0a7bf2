//! Shows how to unit test code that uses locks, without running a server.
//!
//! `cargo test --example unit_test`

use redlocks::{Error, Redlock};

/// Returns `true` if the cleanup ran, or `false` if it was skipped.
async fn clean_up(redlock: &Redlock) -> Result<bool, Error> {
    let work = async |_| println!("cleaning up");
    Ok(redlock.lock("cleanup").try_run(work).await? == Some(()))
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
