//! Tests that a waker can drop its task or call back into a recipe without causing a deadlock.

use std::{
    sync::{Arc, Mutex},
    task::{Context, Wake, Waker},
};

use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{Error, Retry};
use tokio::time::advance;

use crate::support::{MS, Nodes, SECOND, paused_runtime, run_with_timeout};

/// A pending task that is dropped by its own waker, as it might be during an executor's shutdown.
#[derive(Default)]
struct Task(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Task {
    /// Polls `future` once. Waking it calls `on_wake` and then drops it.
    fn start<T: 'static>(
        mut future: BoxFuture<'static, T>,
        on_wake: impl FnOnce() + Send + 'static,
    ) -> Arc<Self> {
        let task = Arc::new(Self::default());
        let waker = Waker::from(Arc::clone(&task));
        let poll = future.poll_unpin(&mut Context::from_waker(&waker));
        assert!(poll.is_pending());
        *task.0.lock().unwrap() = Some(Box::new(move || {
            on_wake();
            drop(future);
        }));
        task
    }

    fn was_woken(&self) -> bool {
        self.0.lock().unwrap().is_none()
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        // Unlock first, because the callback may invoke this waker again.
        let callback = self.0.lock().unwrap().take();
        if let Some(callback) = callback {
            callback();
        }
    }
}

/// Runs `test` in virtual time on another thread, so that a deadlock fails instead of hanging.
fn assert_completes(test: impl Future<Output = ()> + Send + 'static) {
    run_with_timeout(30 * SECOND, || paused_runtime().block_on(test));
}

#[test]
fn waker_can_drop_semaphore_waiter_when_permit_is_granted() {
    assert_completes(async {
        let nodes = Nodes::new(1);
        nodes.0[0].set_rule(|_, _| Fault::DelayRequest(MS));
        let semaphore = nodes.redlock().semaphore("s", 1);
        let first = Task::start(semaphore.acquire().boxed(), || ());

        let _permit = semaphore.acquire().await.unwrap();
        assert!(first.was_woken());
    });
}

#[test]
fn waker_can_drop_semaphore_waiter_when_attempt_fails() {
    assert_completes(async {
        let nodes = Nodes::new(1);
        nodes.memory(0).hang();
        let retry = Retry::fixed(MS).attempts(2).unwrap();
        let semaphore = nodes.redlock().semaphore("s", 1);
        let semaphore = semaphore.configure_lock(|lock| lock.retry(retry));
        let first = Task::start(semaphore.acquire().boxed(), || ());

        semaphore.acquire().await.unwrap_err();
        assert!(first.was_woken());
    });
}

#[test]
fn waker_can_drop_semaphore_waiter_when_another_is_cancelled() {
    assert_completes(async {
        let nodes = Nodes::new(1);
        nodes.memory(0).hang();
        let semaphore = nodes.redlock().semaphore("s", 1);
        let mut first = semaphore.acquire().boxed();
        assert!((&mut first).now_or_never().is_none());
        let second = Task::start(semaphore.acquire().boxed(), || ());

        drop(first);
        assert!(second.was_woken());
    });
}

#[test]
fn waker_can_reenter_lock_when_it_is_acquired() {
    assert_completes(async {
        let nodes = Nodes::new(1);
        nodes.script(0, RequestKind::Acquire, Fault::Hang);
        let owner = nodes.redlock().lock("r").reentrant();
        let reenter = owner.acquire();
        let waiter = Task::start(owner.acquire().boxed(), || drop(reenter.now_or_never()));

        let _guard = owner.try_acquire().await.unwrap().unwrap();
        assert!(waiter.was_woken());
    });
}

#[test]
fn waker_can_try_to_reenter_lock_when_it_is_found_expired() {
    assert_completes(async {
        for should_wait in [true, false] {
            let owner = Nodes::new(1).redlock().lock("r").reentrant();
            let guard = owner.acquire().await.unwrap();
            let loss = guard.loss_signal();
            let lost = async move { loss.lost().await }.boxed();
            let reenter = owner.acquire();
            let watcher = Task::start(lost, || drop(reenter.now_or_never()));
            // Advance the clock without yielding, so that no timer notices the expiry first.
            advance(SECOND).now_or_never();
            assert!(!watcher.was_woken());

            let error = if should_wait {
                owner.acquire().await.unwrap_err()
            } else {
                owner.try_acquire().await.unwrap_err()
            };
            assert!(matches!(error, Error::Lost { .. }), "{error:?}");
            assert!(watcher.was_woken());
        }
    });
}
