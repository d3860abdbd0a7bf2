//! Races that involve releasing, detaching or renewing a lock.

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc},
    task::{Context, Wake, Waker},
    thread,
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Guard, LossReason, Redlock, Renewal,
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::sleep;

use crate::support::{MS, Nodes, SECOND, paused_runtime};

fn renewed(nodes: &Nodes) -> Redlock {
    nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap()
}

/// A runtime that drops a guard when the next timer is created.
#[derive(Debug, Default)]
struct DropsGuardOnSleep {
    tokio: TokioRuntime,
    guard: Mutex<Option<Guard>>,
}

impl Runtime for DropsGuardOnSleep {
    fn now(&self) -> Moment {
        self.tokio.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        let guard = self.guard.lock().unwrap().take();
        drop(guard);
        self.tokio.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.tokio.spawn(task)
    }
}

/// The first call of `lost` sees that the lock is held, and then creates its timer.
#[tokio::test(start_paused = true)]
async fn a_lock_that_ends_during_the_first_call_of_lost_is_reported() {
    let nodes = Nodes::new(3);
    let runtime = Arc::new(DropsGuardOnSleep::default());
    let redlock = nodes.builder().ttl(60 * SECOND).renewal(Renewal::off());
    let redlock = redlock
        .runtime(Arc::<DropsGuardOnSleep>::clone(&runtime))
        .build()
        .unwrap();
    let guard = redlock.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    *runtime.guard.lock().unwrap() = Some(guard);
    assert_eq!(
        loss.lost().now_or_never(),
        Some(None),
        "the end of the lock was missed"
    );
    assert!(
        runtime.guard.lock().unwrap().is_none(),
        "no timer was created"
    );
}

/// More renewals are due than may run at the same time, and the other locks are detached first.
#[tokio::test(start_paused = true)]
async fn a_lock_detached_while_it_waits_for_renewal_is_not_released() {
    let nodes = Nodes::new(3);
    let redlock = renewed(&nodes);
    let mut guards = Vec::new();
    for number in 0..300 {
        // This node answers after the lock has been detached.
        nodes.script(2, RequestKind::Acquire, Fault::DelayReply(800 * MS));
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    (0..2).for_each(|node| nodes.memory(node).hang());
    // Now some renewals are in progress, and the others are queued.
    sleep(SECOND / 3).await;
    let losses: Vec<_> = guards.iter().map(Guard::loss_signal).collect();
    let leases: Vec<_> = guards.into_iter().map(Guard::into_lease).collect();
    (0..2).for_each(|node| nodes.memory(node).resume());
    sleep(SECOND / 2).await;
    assert_eq!(
        losses
            .iter()
            .filter_map(redlocks::LossSignal::reason)
            .next(),
        None
    );
    for node in 0..3 {
        assert_eq!(
            nodes.memory(node).calls().release,
            0,
            "a detached lock was released"
        );
    }
    drop(leases);
}

/// A waker that panics, like that of an executor that has ended.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("the executor has ended");
    }
}

/// A waker that drops its task, like that of an executor that is shutting down.
struct DroppingWaker(Mutex<Option<BoxFuture<'static, ()>>>);

impl Wake for DroppingWaker {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().unwrap_or_else(PoisonError::into_inner).take());
    }
}

fn run_with_timeout<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (done, result) = mpsc::channel();
    thread::spawn(move || done.send(work()));
    result
        .recv_timeout(timeout)
        .expect("the test hangs or has panicked")
}

#[test]
fn a_waker_called_at_the_end_of_a_lock_may_drop_other_waiting_tasks() {
    run_with_timeout(30 * SECOND, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            let nodes = Nodes::new(3);
            let guard = renewed(&nodes).lock("r").await.unwrap();
            let mut wakers = Vec::new();
            for _ in 0..3 {
                let loss = guard.loss_signal();
                let mut waiting = async move { loss.lost().await }.map(drop).boxed();
                let task = Arc::new(DroppingWaker(Mutex::default()));
                let waker = Waker::from(Arc::clone(&task));
                assert!(
                    waiting
                        .poll_unpin(&mut Context::from_waker(&waker))
                        .is_pending()
                );
                *task.0.lock().unwrap() = Some(waiting);
                wakers.push(waker);
            }
            drop(guard);
        });
    });
}

#[tokio::test(start_paused = true)]
async fn a_panicking_waker_does_not_affect_other_locks_and_tasks() {
    let nodes = Nodes::new(3);
    let redlock = renewed(&nodes);
    let kept = redlock.lock("kept").await.unwrap();
    let ends = redlock.lock("ends").await.unwrap();
    let loss = ends.loss_signal();
    let mut waiting = async move { loss.lost().await }.map(drop).boxed();
    let waker = Waker::from(Arc::new(PanickingWaker));
    assert!(
        waiting
            .poll_unpin(&mut Context::from_waker(&waker))
            .is_pending()
    );
    // The loss must be reported by the next renewal, not by a waiting task's timer.
    (0..2).for_each(|node| nodes.memory(node).evict(ends.resource()));
    let loss = ends.loss_signal();
    let reported = tokio::spawn(async move { loss.lost().await });
    assert_eq!(reported.await.unwrap(), Some(LossReason::QuorumLost));
    drop(waiting);
    sleep(10 * SECOND).await;
    assert!(kept.is_valid(), "it is no longer renewed");
    assert_eq!(nodes.count_keys(), 3, "the lost one has not been released");
}

/// The nodes answer immediately, so waiting for them never makes the renewal task yield.
#[test]
fn renewals_that_are_always_due_do_not_block_the_thread() {
    run_with_timeout(60 * SECOND, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            let clock: Arc<dyn Runtime> = Arc::new(TokioRuntime::new());
            let nodes = ["a", "b", "c"].map(|label| MemoryNode::new(label, Arc::clone(&clock)));
            let redlock = Redlock::builder()
                .nodes(nodes)
                .renewal(Renewal::every(Duration::from_nanos(1)))
                .build()
                .unwrap();
            let mut guards = Vec::new();
            for number in 0..3 {
                guards.push(redlock.lock(format!("r{number}")).await.unwrap());
            }
            sleep(100 * MS).await;
            assert!(guards.iter().all(Guard::is_valid));
        });
    });
}

/// Locks that are renewed constantly, while their holders extend, release, drop and detach them.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_renewals_lose_no_lock_and_leave_no_key() {
    let nodes = Nodes::new(3);
    let builder = nodes.builder().ttl(60 * SECOND).node_timeout(20 * SECOND);
    let redlock = builder
        .renewal(Renewal::every(100 * MS / 1000))
        .build()
        .unwrap();
    let before = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    let mut holders = Vec::new();
    for holder in 0..8 {
        let redlock = redlock.clone();
        holders.push(tokio::spawn(async move {
            for round in 0..300_u32 {
                let lock = redlock.lock(format!("r{holder}"));
                let guard = lock.clone().timeout(30 * SECOND).await.unwrap();
                let loss = guard.loss_signal();
                let reported = (round % 2 == 0).then(|| {
                    tokio::spawn({
                        let loss = loss.clone();
                        async move { loss.lost().await }
                    })
                });
                if round % 3 == 0 {
                    // The result may be `Unavailable`, if a renewal that started later has replaced
                    // the extension.
                    let extended = guard.extend(60 * SECOND).await;
                    assert!(
                        !matches!(extended, Err(redlocks::Error::Lost { .. })),
                        "{extended:?}"
                    );
                }
                // In some rounds the lock is renewed a few times.
                let renewals = if round % 7 == 0 { 3 } else { 0 };
                for _ in 0..renewals {
                    let end = guard.lease().valid_until();
                    while guard.lease().valid_until() == end {
                        guard.check().unwrap();
                        sleep(MS).await;
                    }
                }
                assert!(guard.is_valid() && guard.check().is_ok());
                match round % 4 {
                    0 => drop(guard),
                    1 => thread::spawn(move || drop(guard)).join().unwrap(),
                    2 => assert!(guard.release().await.is_released()),
                    _ => {
                        let adopted = redlock.adopt(&guard.into_lease()).await.unwrap();
                        assert!(adopted.release().await.is_released());
                    }
                }
                assert_eq!(loss.reason(), None);
                if let Some(reported) = reported {
                    assert_eq!(reported.await.unwrap(), None);
                }
            }
        }));
    }
    for holder in holders {
        holder.await.unwrap();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 0);
    let extended = nodes.memory(0).calls().extend;
    // Calls to `extend` and `adopt` account for 1400 extensions. The rest are renewals.
    assert!(
        extended > 2400,
        "only {extended} extensions, so there were too few renewals"
    );
    sleep(50 * MS).await;
    assert_eq!(
        nodes.memory(0).calls().extend,
        extended,
        "renewed after the release"
    );
    drop(redlock);
    let alive = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    while alive() > before {
        sleep(MS).await;
    }
}

/// The first runtime ends during a renewal.
#[test]
fn a_lock_is_renewed_on_the_next_runtime() {
    let first = paused_runtime();
    let second = paused_runtime();
    let (nodes, redlock, guard) = first.block_on(async {
        let nodes = Nodes::new(3);
        let builder = nodes.builder().ttl(3 * SECOND).node_timeout(SECOND);
        let redlock = builder.renewal(Renewal::every(50 * MS)).build().unwrap();
        let guard = redlock.lock("moved").await.unwrap();
        (0..3).for_each(|node| nodes.memory(node).hang());
        sleep(200 * MS).await;
        (nodes, redlock, guard)
    });
    drop(first);
    second.block_on(async {
        // Catch up: the second runtime's clock stood still while the first runtime was running.
        sleep(200 * MS).await;
        (0..3).for_each(|node| nodes.memory(node).resume());
        let other = redlock.lock("other").await.unwrap();
        sleep(4 * SECOND).await;
        assert!(other.is_valid());
        assert!(guard.is_valid(), "it was not renewed");
    });
}

/// The nodes are slow, and far more renewals are due than may run at the same time.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_lock_that_expires_first_is_renewed_first() {
    let nodes = Nodes::new(3);
    let redlock = renewed(&nodes);
    let mut others = Vec::new();
    for number in 0..4000 {
        let lock = redlock.lock(format!("other{number}")).ttl(60 * SECOND);
        others.push(lock.renewal(Renewal::every(SECOND / 4)).await.unwrap());
    }
    let urgent = redlock.lock("urgent").await.unwrap();
    for node in &nodes.0 {
        node.script(
            RequestKind::Extend,
            vec![Fault::DelayReply(45 * MS); 10_000],
        );
    }
    sleep(2 * SECOND).await;
    assert!(
        urgent.is_valid(),
        "it was renewed after locks that expire later"
    );
    assert!(others.iter().all(Guard::is_valid));
}
