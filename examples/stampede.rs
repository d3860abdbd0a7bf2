//! Fifty clients need the same value at the same moment. One computes it, and the others wait for
//! it. When the value is stale, one client computes the next one, while the others use the old one.
//! See `docs/caching.md`.
//!
//! `cargo run --example stampede` uses nodes and a cache in memory. `cargo run --example stampede
//! -- redis://127.0.0.1:7001 …` uses Redis. The first server is also the cache.

use std::{error::Error, sync::Arc, time::Duration};

use futures::future::{join_all, try_join_all};
use redlocks::testkit::{MemoryCache, MemoryNode};
use redlocks::{
    Redlock,
    cache::{Cache, CacheLifetime, CachedResult, StoreResult, ValueSource},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const CLIENTS: usize = 50;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let urls: Vec<String> = std::env::args().skip(1).collect();
    let clients = if urls.is_empty() {
        in_memory()?
    } else {
        on_servers(&urls)?
    };
    let key = format!("rates:{}", std::process::id());
    // Connect first, like clients that have run for a while.
    for client in &clients {
        client.redlock.check().await?;
        client.cache.read(&key).await?;
    }
    let computations = watch::Sender::new(0);

    let settle = || join_all(clients.iter().map(|client| client.redlock.settled()));
    let get_all = async || {
        let start = Instant::now();
        let all = clients
            .iter()
            .map(|client| client.rates(&key, &computations));
        let all = try_join_all(all).await?;
        let fresh = all
            .iter()
            .filter(|found| !matches!(found.source(), ValueSource::Stale))
            .count();
        println!(
            "    {fresh} got a fresh value, {} the stale one",
            CLIENTS - fresh
        );
        println!("    after {:?}", start.elapsed());
        Ok::<_, Box<dyn Error>>(())
    };

    println!("{CLIENTS} clients without a cached value:");
    get_all().await?;
    println!("    computations: {}", *computations.borrow());

    println!("{CLIENTS} clients with a cached value:");
    get_all().await?;
    println!("    computations: {}", *computations.borrow());

    // The waiters of the first round leave the queue in the background. Until then, the lock is not
    // free.
    settle().await;
    // Make the value stale, instead of waiting for that.
    let lifetime = CacheLifetime::new(Duration::from_millis(1), STALE)?;
    clients[0].cache.write(&key, b"old rates", lifetime).await?;
    sleep(Duration::from_millis(10)).await;
    println!("a stale value: one client first, and then {CLIENTS}:");
    let mut started = computations.subscribe();
    let refresh = async {
        let found = clients[0].rates(&key, &computations).await?;
        match found.source() {
            ValueSource::Stale => Err("another client has the lock".into()),
            _ => Ok(found),
        }
    };
    let (first, ()) = tokio::try_join!(refresh, async {
        started.changed().await?;
        get_all().await
    })?;
    println!("    the first client got: {}", first.value());
    println!("    computations: {}", *computations.borrow());
    settle().await;
    Ok(())
}

/// A client that shares only the nodes and the cache with others, like another process.
struct Client {
    redlock: Redlock,
    cache: Arc<dyn Cache>,
}

impl Client {
    async fn rates(
        &self,
        key: &str,
        computations: &watch::Sender<usize>,
    ) -> Result<CachedResult<String>, Box<dyn Error>> {
        let found = self
            .redlock
            .get_or_compute(&*self.cache, key, FRESH)
            .stale_for(STALE)
            .run(async || {
                computations.send_modify(|count| *count += 1);
                let count = *computations.borrow();
                sleep(Duration::from_millis(500)).await;
                Ok::<_, String>(format!("rates, computed {count} times"))
            });
        let found = found.await.map_err(|error| error.to_string())?;
        // If the cache does not take the value, the next client computes it again.
        if let ValueSource::Computed(StoreResult::Failed(error)) = found.source() {
            return Err(error.to_string().into());
        }
        Ok(found)
    }
}

const FRESH: Duration = Duration::from_secs(60);
const STALE: Duration = Duration::from_secs(600);

fn in_memory() -> Result<Vec<Client>, Box<dyn Error>> {
    let nodes = MemoryNode::cluster(3);
    let cache = Arc::new(MemoryCache::on_tokio());
    let client = |_| {
        let redlock = Redlock::builder().nodes(nodes.clone()).build()?;
        Ok(Client {
            redlock,
            cache: Arc::<MemoryCache>::clone(&cache),
        })
    };
    (0..CLIENTS).map(client).collect()
}

fn on_servers(urls: &[String]) -> Result<Vec<Client>, Box<dyn Error>> {
    use redlocks::redis_rs::{RedisCache, RedisNode};

    // Fifty clients take turns in one process, so an answer can wait longer than usual to be read.
    let timeout = Duration::from_secs(3);
    let open = |url: &String| RedisNode::open(url).map(|node| node.response_timeout(timeout));
    let client = |_| {
        let nodes = urls.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let builder = Redlock::builder().nodes(nodes).node_timeout(timeout);
        Ok(Client {
            redlock: builder.build()?,
            cache: Arc::new(RedisCache::on(open(&urls[0])?)),
        })
    };
    (0..CLIENTS).map(client).collect()
}
