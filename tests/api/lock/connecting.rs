//! Nodes that must connect before the first request.

use std::{
    future::pending,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::MemoryNode;
use redlocks::{
    Error, Redlock, Renewal,
    node::{FailureKind, KeyState, LockNode, NodeError, Reply, Request, Resource},
};
use tokio::time::{Instant, sleep};

use crate::support::{MS, SECOND, VALIDITY};

/// A node that takes `time` to connect. With `None`, it never connects; with zero, it fails at
/// once.
#[derive(Debug)]
struct ConnectingNode {
    inner: MemoryNode,
    time: Option<Duration>,
    is_connected: AtomicBool,
}

impl ConnectingNode {
    async fn wait(&self) -> Result<(), NodeError> {
        match self.time {
            Some(Duration::ZERO) => {
                return Err(NodeError::new("refused", FailureKind::Unreachable));
            }
            Some(time) => sleep(time).await,
            None => pending().await,
        }
        self.is_connected.store(true, Ordering::SeqCst);
        Ok(())
    }
}

#[async_trait]
impl LockNode for ConnectingNode {
    fn label(&self) -> &str {
        self.inner.label()
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        (!self.is_connected.load(Ordering::SeqCst)).then(|| self.wait().boxed())
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        if !self.is_connected.load(Ordering::SeqCst) {
            self.wait().await?;
        }
        self.inner.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.inner.inspect(resource).await
    }
}

/// A redlock with a node timeout of 50 ms, over nodes that need these times to connect.
fn redlock(times: [Option<Duration>; 3]) -> Redlock {
    let node = |(inner, time)| ConnectingNode {
        inner,
        time,
        is_connected: AtomicBool::new(false),
    };
    let inner = ["a", "b", "c"].map(MemoryNode::named);
    let builder = Redlock::builder().nodes(inner.into_iter().zip(times).map(node));
    builder
        .random(redlock_testkit::SimRandom::new(0))
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .renewal(Renewal::off())
        .build()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn connecting_takes_neither_from_the_node_timeout_nor_from_the_validity() {
    let redlock = redlock([Some(300 * MS), Some(200 * MS), Some(200 * MS)]);
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.remaining(), VALIDITY);
}

#[tokio::test(start_paused = true)]
async fn a_minority_that_does_not_connect_delays_nothing() {
    for other in [None, Some(Duration::ZERO)] {
        let redlock = redlock([other, Some(200 * MS), Some(300 * MS)]);
        let start = Instant::now();
        assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
        assert_eq!(start.elapsed(), 300 * MS);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_fails_as_soon_as_too_few_nodes_can_connect() {
    let refused = Some(Duration::ZERO);
    let redlock = redlock([refused, refused, Some(SECOND)]);
    let start = Instant::now();
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_the_lock_includes_connecting() {
    let redlock = redlock([None; 3]);
    let start = Instant::now();
    let error = redlock.lock("r").timeout(400 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert_eq!(start.elapsed(), 400 * MS);
}
