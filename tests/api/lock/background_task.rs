//! Verifies that the background task handles thousands of renewals or releases under Tokio's
//! cooperative scheduling budget, using in-memory nodes.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures::future::try_join_all;
use redlock_core::{
    Guard, KeyState, LockNode, NodeError, Redlock, Reply, Request, Resource, TokioRuntime,
};
use redlock_testkit::MemoryNode;
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{
    task::{coop::consume_budget, yield_now},
    time::advance,
};

#[tokio::test(start_paused = true)]
async fn exhausted_coop_budget_causes_no_extra_polls() {
    let (redlock, guards, polls) = acquire_many_locks().await;
    drop(guards);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(polls.load(Ordering::Relaxed), LOCK_COUNT);
}

#[tokio::test(start_paused = true)]
async fn renewals_do_not_starve_other_tasks() {
    let (_redlock, _guards, polls) = acquire_many_locks().await;
    advance(Duration::from_secs(4)).await;
    let mut has_yielded = false;
    while let done @ ..LOCK_COUNT = polls.load(Ordering::Relaxed) {
        has_yielded |= done > 0;
        yield_now().await;
    }
    assert!(has_yielded);
}

#[tokio::test(start_paused = true)]
async fn releases_keep_up_with_concurrent_guard_drops() {
    const TASKS: usize = 500;
    const ROUNDS: usize = 20;
    let node = MemoryNode::named("a");
    let builder = Redlock::builder().node(node.clone());
    let redlock = builder.runtime(TokioRuntime::new()).build().unwrap();
    let tasks = (0..TASKS).map(|task| {
        let redlock = redlock.clone();
        tokio::spawn(async move {
            for round in 0..ROUNDS {
                let _guard = redlock.lock(format!("{task}:{round}")).await.unwrap();
                yield_now().await;
            }
        })
    });
    try_join_all(tasks).await.unwrap();

    let unreleased = node.keys().len();
    assert!(unreleased <= 3 * TASKS, "{unreleased} locks are still held");
}

/// Acquires `LOCK_COUNT` locks and returns the client, the guards and a poll counter for subsequent
/// requests.
async fn acquire_many_locks() -> (Redlock, Vec<Guard>, Arc<AtomicUsize>) {
    let polls = Arc::<AtomicUsize>::default();
    let node = CooperativeNode(MemoryNode::named("a"), Arc::clone(&polls));
    let builder = Redlock::builder().node(node).runtime(TokioRuntime::new());
    let redlock = builder.build().unwrap();
    let locks = (0..LOCK_COUNT).map(|number| redlock.lock(number.to_string()).into_future());
    let guards = try_join_all(locks).await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    polls.store(0, Ordering::Relaxed);
    (redlock, guards, polls)
}

/// A node that consumes Tokio's budget like a real client library, and counts request polls.
#[derive(Debug)]
struct CooperativeNode(MemoryNode, Arc<AtomicUsize>);

#[async_trait]
impl LockNode for CooperativeNode {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let mut budget = pin!(consume_budget());
        let counted = poll_fn(|cx| {
            self.1.fetch_add(1, Ordering::Relaxed);
            budget.as_mut().poll(cx)
        });
        counted.await;
        self.0.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }
}

const LOCK_COUNT: usize = 5_000;
