//! Tests how connection setup affects acquisition, using in-memory nodes with a connect delay.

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

/// A node that takes `connect_delay` to connect. It hangs if the delay is `None`, and fails
/// immediately if it is zero.
#[derive(Debug)]
struct ConnectingNode {
    inner: MemoryNode,
    connect_delay: Option<Duration>,
    is_connected: AtomicBool,
}

impl ConnectingNode {
    async fn simulate_connect(&self) -> Result<(), NodeError> {
        match self.connect_delay {
            Some(Duration::ZERO) => {
                return Err(NodeError::new("refused", FailureKind::Unreachable));
            }
            Some(connect_delay) => sleep(connect_delay).await,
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
        (!self.is_connected.load(Ordering::SeqCst)).then(|| self.simulate_connect().boxed())
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        if !self.is_connected.load(Ordering::SeqCst) {
            self.simulate_connect().await?;
        }
        self.inner.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        if !self.is_connected.load(Ordering::SeqCst) {
            self.simulate_connect().await?;
        }
        self.inner.inspect(resource).await
    }
}

/// Returns a client with a 50 ms node timeout whose nodes have the given connect delays.
fn redlock(connect_delays: [Option<Duration>; 3]) -> Redlock {
    redlock_on(["a", "b", "c"].map(MemoryNode::named), connect_delays)
}

/// Like [`redlock`], but connects to existing nodes.
fn redlock_on(inner: [MemoryNode; 3], connect_delays: [Option<Duration>; 3]) -> Redlock {
    let node = |(inner, connect_delay)| ConnectingNode {
        inner,
        connect_delay,
        is_connected: AtomicBool::new(false),
    };
    let builder = Redlock::builder().nodes(inner.into_iter().zip(connect_delays).map(node));
    builder
        .random(redlock_testkit::SimRandom::new(0))
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .renewal(Renewal::off())
        .build()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn connect_time_is_excluded_from_node_timeout_and_validity() {
    let redlock = redlock([Some(300 * MS), Some(200 * MS), Some(200 * MS)]);
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.remaining(), VALIDITY);
}

#[tokio::test(start_paused = true)]
async fn adopt_excludes_connect_time_from_node_timeout_and_validity() {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    let client = || redlock_on(nodes.clone(), [Some(200 * MS); 3]);
    let lease = client().lock("r").await.unwrap().into_lease();
    let guard = client().adopt(&lease).await.unwrap();
    assert_eq!(guard.remaining(), VALIDITY);
}

#[tokio::test(start_paused = true)]
async fn releasing_a_lease_excludes_connect_time_from_node_timeout() {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    let client = || redlock_on(nodes.clone(), [Some(200 * MS); 3]);
    let lease = client().lock("r").await.unwrap().into_lease();
    assert!(client().release(&lease).await.is_released());
}

#[tokio::test(start_paused = true)]
async fn lease_is_released_even_if_the_call_is_cancelled_while_connecting() {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    let client = || redlock_on(nodes.clone(), [Some(20 * MS); 3]);
    let lease = client().lock("r").await.unwrap().into_lease();
    let other = client();
    assert!(other.release(&lease).now_or_never().is_none());
    sleep(100 * MS).await;
    assert!(!other.is_locked("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn connect_time_is_excluded_from_node_timeout_for_reads() {
    let redlock = redlock([Some(200 * MS); 3]);
    assert!(!redlock.is_locked("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn job_is_marked_done_even_if_reconnecting_outlasts_node_timeout() {
    let builder = Redlock::builder().node(ConnectingNode {
        inner: MemoryNode::named("a"),
        connect_delay: Some(200 * MS),
        is_connected: AtomicBool::new(false),
    });
    let redlock = builder.node_timeout(50 * MS).build().unwrap();
    let node = redlock.single_node::<ConnectingNode>().unwrap();
    let job = redlock.once("job", 1, 60 * SECOND);
    let (_guard, mark) = job.acquire().await.unwrap().unwrap();

    node.is_connected.store(false, Ordering::SeqCst);
    let start = Instant::now();
    mark.set().await.unwrap();
    assert_eq!(start.elapsed(), 200 * MS);
}

#[tokio::test(start_paused = true)]
async fn unconnected_minority_does_not_delay_acquire() {
    for other in [None, Some(Duration::ZERO)] {
        let redlock = redlock([other, Some(200 * MS), Some(300 * MS)]);
        let start = Instant::now();
        assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
        assert_eq!(start.elapsed(), 300 * MS);
    }
}

#[tokio::test(start_paused = true)]
async fn attempt_fails_fast_when_no_quorum_can_connect() {
    let refused = Some(Duration::ZERO);
    let redlock = redlock([refused, refused, Some(SECOND)]);
    let start = Instant::now();
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_includes_connect_time() {
    let redlock = redlock([None; 3]);
    let start = Instant::now();
    let error = redlock.lock("r").timeout(400 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert_eq!(start.elapsed(), 400 * MS);
}
