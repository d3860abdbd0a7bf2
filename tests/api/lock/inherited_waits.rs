//! Verifies, against in-memory nodes, what the next task in the local queue inherits when the task
//! ahead of it stops waiting.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use redlock_testkit::{Fault, RequestKind, SimRandom};
use redlocks::{
    Error, Guard, Lock, Retry,
    runtime::{Random, RandomError},
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::event_log::EventLog;
use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn next_waiter_inherits_in_flight_attempt() {
    let nodes = Nodes::new(1);
    let holder = remote_holder(&nodes).await;
    let redlock = nodes.redlock();
    let first = start_waiting(redlock.lock("r")).await;
    let second = start_waiting(redlock.lock("r")).await;

    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(20 * MS));
    holder.release().await;
    sleep(10 * MS).await;
    let granted = nodes.tokens("r");
    first.abort();
    let guard = second.await.unwrap().unwrap();
    assert_eq!(granted, [Some(guard.token().clone())]);
}

#[tokio::test(start_paused = true)]
async fn next_waiter_keeps_its_own_ttl() {
    let nodes = Nodes::new(1);
    let holder = remote_holder(&nodes).await;
    let redlock = nodes.redlock();
    let first = start_waiting(redlock.lock("r").ttl(SECOND)).await;
    let second = start_waiting(redlock.lock("r").ttl(30 * SECOND)).await;

    cancel(first).await;
    holder.release().await;
    let remaining = second.await.unwrap().unwrap().remaining();
    assert!(remaining > 29 * SECOND, "{remaining:?}");
}

#[tokio::test(start_paused = true)]
async fn next_waiter_keeps_its_own_retry_policy() {
    let nodes = Nodes::new(1);
    let _holder = remote_holder(&nodes).await;
    let redlock = nodes.redlock();
    let forever = Retry::fixed(SECOND).unlimited();
    let first = start_waiting(redlock.lock("r").retry(forever)).await;
    let second = start_waiting(redlock.lock("r").retry(Retry::none())).await;

    cancel(first).await;
    nodes.memory(0).crash();
    let result = timeout(30 * SECOND, second)
        .await
        .expect("the waiter kept retrying");
    let error = result.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn observers_see_separate_acquisitions() {
    let nodes = Nodes::new(1);
    let holder = remote_holder(&nodes).await;
    let log = Arc::<EventLog>::default();
    let redlock = nodes.builder().observer(Arc::clone(&log)).build().unwrap();
    let first = start_waiting(redlock.lock("r")).await;
    let second = start_waiting(redlock.lock("r")).await;

    cancel(first).await;
    assert_eq!(log.count("gave up cancelled"), 1, "{:?}", log.read());
    holder.release().await;
    let _guard = second.await.unwrap().unwrap();
    assert_eq!(log.count("attempted 1 granted"), 1, "{:?}", log.read());
}

#[tokio::test(start_paused = true)]
async fn panic_does_not_spread_to_next_waiter() {
    #[derive(Debug)]
    struct PanickingRandom {
        inner: SimRandom,
        should_panic: AtomicBool,
    }

    impl Random for PanickingRandom {
        fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
            let should_panic = self.should_panic.swap(false, Ordering::Relaxed);
            assert!(!should_panic, "injected panic");
            self.inner.fill(bytes)
        }
    }

    let nodes = Nodes::new(1);
    let holder = remote_holder(&nodes).await;
    let random = Arc::new(PanickingRandom {
        inner: SimRandom::new(1),
        should_panic: AtomicBool::new(false),
    });
    let redlock = nodes.builder().random(Arc::clone(&random)).build().unwrap();
    let first = start_waiting(redlock.lock("r")).await;
    let second = start_waiting(redlock.lock("r")).await;

    // The first task panics while generating the token for its next attempt.
    random.should_panic.store(true, Ordering::Relaxed);
    holder.release().await;
    assert!(first.await.unwrap_err().is_panic());
    assert!(second.await.unwrap().unwrap().is_valid());
}

type Waiter = JoinHandle<Result<Guard, Error>>;

async fn remote_holder(nodes: &Nodes) -> Guard {
    nodes.redlock().lock("r").ttl(60 * SECOND).await.unwrap()
}

/// Spawns a task that acquires `lock`, and lets it run until it has to wait.
async fn start_waiting(lock: Lock) -> Waiter {
    let waiter = tokio::spawn(lock.into_future());
    sleep(10 * MS).await;
    waiter
}

async fn cancel(waiter: Waiter) {
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
}
