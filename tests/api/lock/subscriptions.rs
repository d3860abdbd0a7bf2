//! Tests subscriptions that fail, close or outlive their runtime, against in-memory nodes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use async_trait::async_trait;
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use redlock_testkit::{Fault, MemoryNode, NodeExt, RequestKind};
use redlocks::{
    Redlock, Renewal, Retry,
    node::{
        Capability, KeyState, LockNode, NodeError, NodeInfo, Notification, Reply, Request,
        Resource, SubscribeRequest, Token, Ttl,
    },
};
use tokio::time::{Instant, sleep};

use crate::support::{MS, Nodes, SECOND};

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

/// Starts a waiter that only polls once an hour, behind a holder that outlasts the test.
async fn spawn_waiter(nodes: &Nodes) {
    let hour = 3600 * SECOND;
    nodes.occupy([0], "r", hour).await;
    nodes.memory(0).reset_calls();
    let retry = Retry::fixed(hour).jitter(0.0).unwrap();
    tokio::spawn(nodes.redlock().lock("r").retry(retry).into_future());
}

fn is_subscribed(nodes: &Nodes) -> bool {
    nodes
        .memory(0)
        .subscription_count(&Resource::new("r").unwrap())
        > 0
}

#[tokio::test(start_paused = true)]
async fn waiter_resubscribes_within_thirty_seconds_after_a_long_failure() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|kind, _| match kind {
        RequestKind::Subscribe => Fault::DropRequest,
        _ => Fault::None,
    });
    spawn_waiter(&nodes).await;
    sleep(30 * 60 * SECOND).await;
    assert_eq!(
        nodes.memory(0).calls().acquire,
        1,
        "failed subscriptions must not trigger attempts"
    );
    nodes.0[0].heal();
    sleep(30 * SECOND).await;
    assert!(is_subscribed(&nodes));
}

#[tokio::test(start_paused = true)]
async fn stable_subscription_resets_the_backoff() {
    let nodes = Nodes::new(1);
    nodes.0[0].script(RequestKind::Subscribe, [Fault::DropRequest; 5]);
    spawn_waiter(&nodes).await;
    sleep(2 * SECOND).await;
    assert!(
        is_subscribed(&nodes),
        "transient errors should be retried promptly"
    );
    nodes.memory(0).close_subscriptions();
    sleep(25 * MS).await;
    assert!(is_subscribed(&nodes));
}

#[tokio::test(start_paused = true)]
async fn forbidden_subscription_is_retried_after_the_maximum_backoff() {
    let nodes = Nodes::new(1);
    nodes.memory(0).forbid_notifications();
    spawn_waiter(&nodes).await;
    sleep(MS).await;
    nodes.memory(0).allow_notifications();
    sleep(14 * SECOND).await;
    assert!(!is_subscribed(&nodes));
    sleep(16 * SECOND).await;
    assert!(is_subscribed(&nodes));
}

#[tokio::test(start_paused = true)]
async fn forbidden_subscription_does_not_delay_retry_at_expiry() {
    let nodes = Nodes::new(1);
    nodes.memory(0).forbid_notifications();
    nodes.occupy([0], "r", 10 * MS).await;
    let lock = nodes.redlock().lock("r").retry(Retry::fixed(SECOND));
    let start = Instant::now();
    drop(lock.await.unwrap());
    assert_eq!(start.elapsed(), 11 * MS);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_subscription_does_not_extend_the_retry_delay() {
    let nodes = Nodes::new(1);
    nodes.script(0, RequestKind::Acquire, Fault::Refuse);
    nodes.script(0, RequestKind::Subscribe, Fault::Hang);
    let retry = Retry::fixed(10 * MS).jitter(0.0).unwrap();
    let start = Instant::now();
    drop(nodes.redlock().lock("r").retry(retry).await.unwrap());
    assert_eq!(start.elapsed(), 10 * MS);
}
