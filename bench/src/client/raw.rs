//! What a program does without a lock library: a loop that sends the commands of a lock to all
//! servers, and returns when a majority has answered.
//!
//! It is as fast as the client library allows. But it does not wait for a free lock, and leaves
//! keys behind after a failed acquire.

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

/// A client library, as the raw loop uses it.
pub(super) trait Library: 'static {
    /// A handle to the connection to one server.
    type Server: Clone + Send + Sync + 'static;
    /// A command for all servers.
    type Command: Send + Sync + 'static;

    /// Connects without Nagle's algorithm, and loads the script [`RELEASE`].
    fn connect(url: &str) -> impl Future<Output = Result<Self::Server, Failure>> + Send;

    fn acquire(resource: &str, token: &Token) -> Self::Command;

    fn release(resource: &str, token: &Token) -> Self::Command;

    /// Sends a command. Returns whether the server has granted it.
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
            return Err("a majority of the servers did not grant the lock".into());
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

/// Whether a majority has granted the command. Does not wait for the others.
async fn send_to_all<L: Library>(servers: &[L::Server], command: &L::Command) -> bool {
    let answers: FuturesUnordered<_> = servers
        .iter()
        .map(|server| L::send(server.clone(), command))
        .collect();
    let majority = servers.len() / 2 + 1;
    answers
        .filter(|granted| ready(*granted))
        .take(majority)
        .count()
        .await
        == majority
}

/// The script from the documentation of Redis.
const RELEASE: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0";
