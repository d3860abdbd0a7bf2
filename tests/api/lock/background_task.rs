//! The background task with thousands of renewals or releases, under tokio's cooperative budget.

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
async fn a_request_is_not_polled_again_for_lack_of_budget() {
    let (redlock, guards, polls) = many_locks().await;
    drop(guards);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(polls.load(Ordering::Relaxed), MANY);
}

#[tokio::test(start_paused = true)]
async fn the_program_runs_between_renewals() {
    let (_redlock, _guards, polls) = many_locks().await;
    advance(Duration::from_secs(4)).await;
    let mut has_paused = false;
    while let done @ ..MANY = polls.load(Ordering::Relaxed) {
        has_paused |= done > 0;
        yield_now().await;
    }
    assert!(has_paused);
}

#[tokio::test(start_paused = true)]
async fn releases_keep_up_with_many_tasks_that_drop_their_guards() {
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

    let left = node.keys().len();
    assert!(left <= 3 * TASKS, "{left} locks are not released yet");
}

/// Returns a client, its guards, and the number of times that later requests are polled.
async fn many_locks() -> (Redlock, Vec<Guard>, Arc<AtomicUsize>) {
    let polls = Arc::<AtomicUsize>::default();
    let node = Cooperative(MemoryNode::named("a"), Arc::clone(&polls));
    let builder = Redlock::builder().node(node).runtime(TokioRuntime::new());
    let redlock = builder.build().unwrap();
    let locks = (0..MANY).map(|number| redlock.lock(number.to_string()).into_future());
    let guards = try_join_all(locks).await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    polls.store(0, Ordering::Relaxed);
    (redlock, guards, polls)
}

/// A node whose requests use up the budget, as those of a client library do. It counts their polls.
#[derive(Debug)]
struct Cooperative(MemoryNode, Arc<AtomicUsize>);

#[async_trait]
impl LockNode for Cooperative {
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

const MANY: usize = 5_000;
