//! Prevents a cache stampede. Fifty callers request the same value concurrently, and one computes
//! it while the others wait for the result. See `docs/caching.md`.
//!
//! Run it with `cargo run --example stampede`. The example uses in-memory nodes and an in-memory
//! cache. With Redis nodes and a `RedisCache`, the callers can be in different processes. Put the
//! locks on a server that doesn't evict keys, or add `allow_eviction=true` to its URL if the client
//! is only used for caching, where a lost lock just means a second computation.

use std::{error::Error, io, time::Duration};

use futures::future::try_join_all;
use redlocks::{
    Redlock,
    testkit::{MemoryCache, MemoryNode},
};
use tokio::time::{sleep, timeout};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = Redlock::builder().nodes(MemoryNode::cluster(3)).build()?;
    let cache = MemoryCache::on_tokio();

    let callers = (0..50).map(|_| {
        redlock
            .get_or_compute(&cache, "rates:eur", Duration::from_secs(60))
            .run(async || timeout(Duration::from_secs(10), fetch_rate("eur")).await?)
    });
    let rates = try_join_all(callers).await?;
    let rate = rates[0].as_deref().unwrap_or("unknown");
    println!("{} callers got the rate {rate}", rates.len());
    Ok(())
}

/// Returns `None` for an unknown currency. Unlike an error, that result is cached.
async fn fetch_rate(currency: &str) -> io::Result<Option<String>> {
    println!("asking the bank");
    sleep(Duration::from_millis(500)).await;
    Ok((currency == "eur").then(|| "1.08".to_owned()))
}
