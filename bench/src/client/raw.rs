//! The raw loop, which sends the lock and unlock commands to every server without a lock library
//! and returns once a majority has granted them.
//!
//! It's as fast as the Redis client allows, but it doesn't wait for a held lock, and it leaks keys
//! after a failed acquisition.

mod fred;
mod pipelined;
mod redis_rs;

use std::future::{Future, ready};

use async_trait::async_trait;
use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use rand::Rng;

pub(super) use self::{fred::Fred, pipelined::Pipelined, redis_rs::RedisRs};
use super::{HeldLock, LockClient};
use crate::Failure;

/// The operations that the raw loop needs from a Redis client library.
pub(super) trait Library: 'static {
    /// A connection handle for one server.
    type Server: Clone + Send + Sync + 'static;
    /// A command that is built once and sent to every server.
    type Command: Send + Sync + 'static;

    /// Connects with `TCP_NODELAY` and loads the [`RELEASE`] script.
    fn connect(url: &str) -> impl Future<Output = Result<Self::Server, Failure>> + Send;

    fn acquire(resource: &str, token: &Token) -> Self::Command;

    fn release(resource: &str, token: &Token) -> Self::Command;

    /// Sends a command and returns whether the server granted it.
    fn send(server: Self::Server, command: &Self::Command) -> impl Future<Output = bool> + Send;
}

pub(super) type Token = [u8; 20];

pub(super) struct RawLoop<L: Library>(Vec<L::Server>);

struct RawHeldLock<L: Library> {
    servers: Vec<L::Server>,
    release: L::Command,
}

impl<L: Library> RawLoop<L> {
    pub(super) async fn connect(urls: &[String]) -> Result<Self, Failure> {
        Ok(Self(
            try_join_all(urls.iter().map(|url| L::connect(url))).await?,
        ))
    }
}

#[async_trait]
impl<L: Library> LockClient for RawLoop<L> {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        let mut token = Token::default();
        rand::rng().fill_bytes(&mut token);
        let acquire = L::acquire(resource, &token);
        if !send_to_all::<L>(&self.0, &acquire).await {
            return Err("the lock was not granted by a quorum".into());
        }
        let release = L::release(resource, &token);
        Ok(Box::new(RawHeldLock::<L> {
            servers: self.0.clone(),
            release,
        }))
    }
}

#[async_trait]
impl<L: Library> HeldLock for RawHeldLock<L> {
    async fn release(self: Box<Self>) -> bool {
        send_to_all::<L>(&self.servers, &self.release).await
    }
}

/// Sends `command` to every server, returning `true` as soon as a majority has granted it.
async fn send_to_all<L: Library>(servers: &[L::Server], command: &L::Command) -> bool {
    let replies: FuturesUnordered<_> = servers
        .iter()
        .map(|server| L::send(server.clone(), command))
        .collect();
    let majority = servers.len() / 2 + 1;
    replies
        .filter(|granted| ready(*granted))
        .take(majority)
        .count()
        .await
        == majority
}

/// The compare-and-delete script from the Redis documentation.
const RELEASE: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0";
