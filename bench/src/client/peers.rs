//! Adapters for other lock libraries, each used as its documentation shows. `rslock` and
//! `redis-lock` also have variants that enable `TCP_NODELAY`.

use std::{future::ready, sync::Arc, time::Duration};

use async_trait::async_trait;
use distributed_lock_core::prelude::*;
use distributed_lock_redis::{RedisLockHandle, RedisLockProvider};
use futures::future::try_join_all;
use redis::{ConnectionInfo, io::tcp::TcpSettings};
use redis_for_redis_lock::{Client, IntoConnectionInfo, aio::MultiplexedConnection};
use redis_lock::{LockAcrossOptions, lock_across};
use redlock::RedLock;
use rslock::{Lock, LockManager};
use tokio::{net::TcpStream, sync::Mutex, task::spawn_blocking};

use super::{HeldLock, LockClient, TTL};
use crate::Failure;

pub(super) fn rslock(urls: &[String]) -> Box<dyn LockClient> {
    Box::new(Rslock(LockManager::new(urls.to_vec())))
}

pub(super) fn rslock_nodelay(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    Ok(Box::new(Rslock(nodelay_manager(urls)?)))
}

pub(super) fn rslock_tuned(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let mut manager = nodelay_manager(urls)?;
    // Only the delay changes: three attempts is rslock's default.
    manager.set_retry(3, Duration::from_millis(10));
    Ok(Box::new(Rslock(manager)))
}

fn nodelay_manager(urls: &[String]) -> Result<LockManager, Failure> {
    let settings = TcpSettings::default().set_nodelay(true);
    let mut servers = Vec::new();
    for url in urls {
        let server: ConnectionInfo = url.parse()?;
        servers.push(server.set_tcp_settings(settings.clone()));
    }
    Ok(LockManager::new(servers))
}

/// Retries after a random delay, which is at most 200 ms by default.
struct Rslock(LockManager);

#[async_trait]
impl LockClient for Rslock {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        let lock = self.0.acquire_no_guard(resource, TTL).await?;
        Ok(Box::new(RslockHeld {
            manager: self.0.clone(),
            lock,
        }))
    }
}

struct RslockHeld {
    manager: LockManager,
    lock: Lock,
}

#[async_trait]
impl HeldLock for RslockHeld {
    async fn release(self: Box<Self>) -> bool {
        self.manager.unlock(&self.lock).await;
        true
    }
}

pub(super) async fn distributed_lock_redis(
    urls: &[String],
) -> Result<Box<dyn LockClient>, Failure> {
    Ok(Box::new(
        RedisLockProvider::builder().urls(urls).build().await?,
    ))
}

#[async_trait]
impl LockClient for RedisLockProvider {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        Ok(Box::new(self.create_lock(resource).acquire(None).await?))
    }
}

#[async_trait]
impl HeldLock for RedisLockHandle {
    async fn release(self: Box<Self>) -> bool {
        LockHandle::release(*self).await.is_ok()
    }
}

pub(super) async fn redis_lock(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let connect = |url: &String| {
        let client = Client::open(url.as_str());
        async move { client?.get_multiplexed_async_connection().await }
    };
    Ok(Box::new(RedisLock(
        try_join_all(urls.iter().map(connect)).await?,
    )))
}

/// Connects `redis-lock` with `TCP_NODELAY` by opening the sockets manually. Its version of
/// redis-rs only exposes the option as a Cargo feature, which would also affect [`redis_lock()`].
pub(super) async fn redis_lock_nodelay(urls: &[String]) -> Result<Box<dyn LockClient>, Failure> {
    let mut servers = Vec::new();
    for url in urls {
        let info = url.as_str().into_connection_info()?;
        let stream = TcpStream::connect(info.addr.to_string()).await?;
        stream.set_nodelay(true)?;
        let (server, driver) = MultiplexedConnection::new(&info.redis, stream).await?;
        tokio::spawn(driver);
        servers.push(server);
    }
    Ok(Box::new(RedisLock(servers)))
}

struct RedisLock(Vec<MultiplexedConnection>);

#[async_trait]
impl LockClient for RedisLock {
    async fn acquire(&self, _: &str) -> Result<Box<dyn HeldLock>, Failure> {
        Err("redis-lock has no separate acquire call".into())
    }

    /// Runs a cycle with `lock_across`, the crate's only entry point, which holds the lock around a
    /// future. It expects each connection in a mutex, so every call creates its own mutexes to
    /// avoid serializing the tasks.
    async fn cycle(&self, resource: &str) -> Result<bool, Failure> {
        let servers: Vec<_> = self
            .0
            .iter()
            .map(|server| Arc::new(Mutex::new(server.clone())))
            .collect();
        let options = LockAcrossOptions {
            ttl: TTL,
            ..LockAcrossOptions::default()
        };
        // The error type isn't `Send`, so it's converted to a string.
        let done = lock_across(&servers, resource, ready(()), options).await;
        done.map(|()| true)
            .map_err(|error| error.to_string().into())
    }
}

pub(super) fn redlock(urls: &[String]) -> Box<dyn LockClient> {
    Box::new(Blocking(Arc::new(RedLock::new(urls.to_vec()))))
}

/// Runs the synchronous `redlock` crate on Tokio's blocking thread pool.
struct Blocking(Arc<RedLock>);

#[async_trait]
impl LockClient for Blocking {
    async fn acquire(&self, _: &str) -> Result<Box<dyn HeldLock>, Failure> {
        Err("cannot return a redlock guard because it borrows the client".into())
    }

    async fn cycle(&self, resource: &str) -> Result<bool, Failure> {
        let client = Arc::clone(&self.0);
        let resource = resource.as_bytes().to_vec();
        let cycle = move || {
            let acquired = client.acquire(&resource, TTL.as_millis() as usize);
            acquired.map(drop).map_err(|error| error.to_string())
        };
        Ok(spawn_blocking(cycle).await?.map(|()| true)?)
    }
}
