//! Tests subscriptions that close unexpectedly or outlive their runtime, against in-memory nodes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use async_trait::async_trait;
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use redlock_testkit::{MemoryNode, NodeExt};
use redlocks::{
    Redlock, Renewal, Retry,
    node::{
        Capability, KeyState, LockNode, NodeError, NodeInfo, Notification, Reply, Request,
        Resource, SubscribeRequest, Token, Ttl,
    },
};
use tokio::time::sleep;

use crate::support::{MS, SECOND};

/// Subscriptions can outlive the runtime that created them. The next waiter inherits the previous
/// waiter's subscriptions, including their timers.
#[test]
fn subscriptions_can_be_dropped_on_another_runtime_after_shutdown() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let first = runtime();
    let second = runtime();
    let nodes = MemoryNode::cluster(3);
    let redlock = {
        let _enter = second.enter();
        let builder = Redlock::builder().nodes(nodes.clone()).ttl(SECOND);
        builder
            .node_timeout(50 * MS)
            .renewal(Renewal::off())
            .build()
            .unwrap()
    };
    let resource = Resource::new("r").unwrap();
    let holder = Token::from_bytes(*b"another client").unwrap();
    let occupy = |millis: u32| {
        for node in &nodes {
            let ttl = Ttl::new(MS * millis).unwrap();
            node.acquire(&resource, &holder, ttl)
                .now_or_never()
                .unwrap()
                .unwrap();
        }
    };
    occupy(60_000);
    let lock = redlock.lock("r");
    let mut first_waiter = Box::pin(lock.clone().timeout(60 * SECOND).into_future());
    let mut second_waiter = Box::pin(lock.clone().timeout(60 * SECOND).into_future());
    first.block_on(async {
        for _ in 0..20 {
            assert!((&mut first_waiter).now_or_never().is_none());
            sleep(MS).await;
        }
        assert!((&mut second_waiter).now_or_never().is_none());
        // Closing the subscription starts the resubscribe timer.
        nodes[0].close_subscriptions();
        assert!((&mut first_waiter).now_or_never().is_none());
    });
    drop(first_waiter);
    drop(first);
    for node in &nodes {
        node.release(&resource, &holder)
            .now_or_never()
            .unwrap()
            .unwrap();
    }
    let next = second.block_on(second_waiter).unwrap();
    drop(next);
}

/// A node whose subscriptions close immediately.
#[derive(Debug)]
struct ClosesSubscriptions {
    node: MemoryNode,
    subscribed: Arc<AtomicUsize>,
}

#[async_trait]
impl LockNode for ClosesSubscriptions {
    fn label(&self) -> &str {
        self.node.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        self.node.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.node.inspect(resource).await
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new().with(Capability::Notifications)
    }

    async fn subscribe(
        &self,
        _: &SubscribeRequest,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.subscribed.fetch_add(1, Ordering::Relaxed);
        Ok(stream::empty().boxed())
    }
}

#[tokio::test(start_paused = true)]
async fn closed_subscriptions_are_retried_with_backoff() {
    let node = MemoryNode::named("a");
    let subscribed = Arc::new(AtomicUsize::new(0));
    let closing = ClosesSubscriptions {
        node: node.clone(),
        subscribed: Arc::clone(&subscribed),
    };
    let redlock = Redlock::builder()
        .node(closing)
        .random(redlock_testkit::SimRandom::new(0))
        .ttl(SECOND)
        .build()
        .unwrap();
    let resource = Resource::new("r").unwrap();
    let token = Token::from_bytes(*b"other").unwrap();
    node.acquire(&resource, &token, Ttl::new(600 * SECOND).unwrap())
        .await
        .unwrap();
    node.reset_calls();
    let retry = Retry::fixed(SECOND);
    redlock
        .lock("r")
        .retry(retry)
        .timeout(60 * SECOND)
        .await
        .unwrap_err();
    let subscribed = subscribed.load(Ordering::Relaxed);
    assert!(subscribed <= 30, "{subscribed} subscriptions in a minute");
    let attempts = node.calls().acquire;
    assert!(attempts <= 200, "{attempts} attempts in a minute");
}
