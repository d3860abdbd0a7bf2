//! Adapts the public `redlocks` API to [`LockClient`]. Keeping these calls in one file makes it
//! easy to build the benchmark against older versions.

use std::time::Duration;

use async_trait::async_trait;
use redlocks::{
    Guard, Redlock,
    fred::FredNode,
    redis_rs::{RedisNode, deadpool_redis::Config},
    testkit::MemoryNode,
};

use super::{HeldLock, LockClient};
use crate::Failure;

type Client = Result<Box<dyn LockClient>, Failure>;

pub(super) fn with_redis_rs(urls: &[String]) -> Client {
    Ok(Box::new(
        Redlock::builder()
            .nodes(RedisNode::open_all(urls)?)
            .build()?,
    ))
}

pub(super) fn with_fred(urls: &[String]) -> Client {
    Ok(Box::new(
        Redlock::builder()
            .nodes(FredNode::open_all(urls)?)
            .build()?,
    ))
}

pub(super) fn with_deadpool(urls: &[String]) -> Client {
    let mut builder = Redlock::builder();
    for url in urls {
        builder = builder.node(RedisNode::new(Config::from_url(url).create_pool(None)?)?);
    }
    Ok(Box::new(builder.build()?))
}

pub(super) fn with_database(urls: &[String]) -> Client {
    Ok(Box::new(redlocks::open(urls)?))
}

pub(super) fn in_memory(nodes: usize) -> Client {
    Ok(Box::new(
        Redlock::builder()
            .nodes(MemoryNode::cluster(nodes))
            .build()?,
    ))
}

#[async_trait]
impl LockClient for Redlock {
    async fn acquire(&self, resource: &str) -> Result<Box<dyn HeldLock>, Failure> {
        Ok(Box::new(self.lock(resource).timeout(TIMEOUT).await?))
    }

    async fn flush(&self) {
        Self::flush(self, TIMEOUT).await;
    }
}

#[async_trait]
impl HeldLock for Guard {
    async fn release(self: Box<Self>) -> bool {
        Self::release(*self).await.is_released()
    }
}

/// Long enough that no benchmark should reach it.
const TIMEOUT: Duration = Duration::from_secs(300);
