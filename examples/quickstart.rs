//! Two clients contend for a lock that survives a node failure.
//!
//! Run it with `cargo run --example quickstart`. It uses three in-memory nodes, so you don't need a
//! server. To use real servers, create each client with
//! `redlocks::open(["redis://a", "redis://b", "redis://c"])`.

use std::time::Duration;

use redlocks::{Error, Redlock, testkit::MemoryNode};

const TTL: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> Result<(), Error> {
    let nodes = MemoryNode::cluster(3);
    let client = |name| {
        Redlock::builder()
            .nodes(nodes.clone())
            .owner(name)
            .ttl(TTL)
            .build()
    };
    let first = client("first")?;
    let second = client("second")?;

    let guard = first.lock("report").await?;
    println!("the first client has the lock");

    nodes[0].crash();
    println!("one of three nodes has crashed");

    // The lock outlasts its TTL, because it is renewed on the other two nodes.
    if let Err(error) = second.lock("report").timeout(TTL * 3 / 2).await {
        println!("the second client {error}");
    }
    guard.check()?;
    println!("the first client still has the lock, and releases it");
    guard.release().await;

    let _guard = second.lock("report").await?;
    println!("the second client has the lock");
    Ok(())
}
