//! Tests races between releasing, detaching and renewing a lock, against in-memory nodes.
//!
//! Also covers wakers that panic or drop their task, and renewal under load or across runtimes.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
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
use tokio::time::{sleep, timeout};

use crate::support::{MS, Nodes, SECOND, paused_runtime, run_with_timeout};

fn renewing_client(nodes: &Nodes) -> Redlock {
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

/// `lost` notices a release that happens after it checks the lock but before it creates its timer.
#[tokio::test(start_paused = true)]
async fn release_during_first_poll_of_lost_is_not_missed() {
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
        "the loss signal missed the release"
    );
    assert!(
        runtime.guard.lock().unwrap().is_none(),
        "no timer was created"
    );
}

/// A runtime that drops a guard when the next task is spawned.
#[derive(Debug, Default)]
struct DropsGuardOnSpawn {
    tokio: TokioRuntime,
    guard: Mutex<Option<Guard>>,
}

impl Runtime for DropsGuardOnSpawn {
    fn now(&self) -> Moment {
        self.tokio.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.tokio.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        let guard = self.guard.lock().unwrap().take();
        drop(guard);
        self.tokio.spawn(task)
    }
}

/// On a new runtime, `lost` restarts the background task between checking the lock and subscribing
/// to its end.
#[test]
fn release_just_before_lost_subscribes_is_not_missed() {
    let runtime = Arc::new(DropsGuardOnSpawn::default());
    let builder = Nodes::new(1).builder().runtime(Arc::clone(&runtime));
    let lock = builder.ttl(3600 * SECOND).build().unwrap().lock("r");
    let guard = paused_runtime().block_on(lock.acquire()).unwrap();
    let loss = guard.loss_signal();
    *runtime.guard.lock().unwrap() = Some(guard);
    let result = paused_runtime().block_on(async { loss.lost().now_or_never() });
    assert_eq!(result, Some(None), "the loss signal missed the release");
}

/// One thread detaches expired locks while another discovers their loss. Either may win, but the
/// lease and the loss signal must agree.
#[tokio::test(start_paused = true)]
async fn lease_records_loss_that_races_with_into_lease() {
    let redlock = Nodes::new(1).redlock();
    let mut guards = Vec::new();
    for number in 0..5000 {
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    sleep(SECOND).await;
    let signals: Vec<_> = guards.iter().map(Guard::loss_signal).collect();
    let current = AtomicUsize::new(0);
    let runtime = tokio::runtime::Handle::current();
    let mut leases = Vec::new();
    thread::scope(|scope| {
        let detaching = scope.spawn(|| {
            let _inside = runtime.enter();
            for (index, guard) in guards.into_iter().enumerate() {
                current.store(index, Ordering::SeqCst);
                leases.push(guard.into_lease());
            }
        });
        while !detaching.is_finished() {
            signals[current.load(Ordering::SeqCst)].reason();
        }
    });
    for (lease, signal) in leases.iter().zip(signals) {
        assert_eq!(lease.loss_reason(), signal.reason());
    }
}

/// Detaching a lock with `into_lease` doesn't release it, even if its renewal is still queued
/// because more renewals are due than can run concurrently.
#[tokio::test(start_paused = true)]
async fn lock_detached_while_queued_for_renewal_is_not_released() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let mut guards = Vec::new();
    for number in 0..300 {
        // This node doesn't respond until the lock has been detached.
        nodes.script(2, RequestKind::Acquire, Fault::DelayReply(800 * MS));
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    (0..2).for_each(|node| nodes.memory(node).hang());
    // Wait until some renewals are in flight and the rest are queued.
    sleep(SECOND / 3).await;
    let loss_signals: Vec<_> = guards.iter().map(Guard::loss_signal).collect();
    let leases: Vec<_> = guards.into_iter().map(Guard::into_lease).collect();
    (0..2).for_each(|node| nodes.memory(node).resume());
    sleep(SECOND / 2).await;
    assert_eq!(
        loss_signals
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

/// A queued renewal waits for a free slot only until its lock has two node timeouts left.
#[tokio::test(start_paused = true)]
async fn queued_renewals_exceed_concurrency_limit_when_time_runs_short() {
    let nodes = Nodes::new(1);
    let builder = nodes.builder().ttl(SECOND).node_timeout(250 * MS);
    let redlock = builder.build().unwrap();
    let mut guards = Vec::new();
    for number in 0..200 {
        nodes.script(0, RequestKind::Extend, Fault::DelayReply(240 * MS));
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    sleep(450 * MS).await;
    assert_eq!(nodes.memory(0).calls().extend, 128);
    sleep(50 * MS).await;
    assert_eq!(nodes.memory(0).calls().extend, 200);
    sleep(SECOND / 2).await;
    assert!(guards.iter().all(Guard::is_valid));
}

/// A waker that panics, as it might after its executor has shut down.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("the executor has shut down");
    }
}

/// A waker that drops its task, as it might while its executor is shutting down.
struct DroppingWaker(Mutex<Option<BoxFuture<'static, ()>>>);

impl Wake for DroppingWaker {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().unwrap_or_else(PoisonError::into_inner).take());
    }
}

/// A runtime that collects spawned tasks for the test to poll.
#[derive(Debug)]
struct ManualRuntime(TokioRuntime, mpsc::Sender<BoxFuture<'static, ()>>);

impl Runtime for ManualRuntime {
    fn now(&self) -> Moment {
        self.0.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.0.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.1.send(task).map_err(|_| NoRuntime)
    }
}

#[test]
fn waker_can_drop_election_task_during_step_down_without_deadlock() {
    run_with_timeout(30 * SECOND, || {
        let tokio = paused_runtime();
        let _inside = tokio.enter();
        let (tasks_tx, tasks_rx) = mpsc::channel();
        let runtime = ManualRuntime(TokioRuntime::new(), tasks_tx);
        let redlock = Nodes::new(1).builder().runtime(runtime).build().unwrap();
        let leadership = redlock.leader("l").spawn();

        let mut election = tasks_rx.recv().unwrap();
        let task = Arc::new(DroppingWaker(Mutex::default()));
        let waker = Waker::from(Arc::clone(&task));
        let poll = election.poll_unpin(&mut Context::from_waker(&waker));
        assert!(poll.is_pending());
        *task.0.lock().unwrap() = Some(election);

        let term = leadership.term().unwrap();
        leadership.step_down(&term);
        assert!(!term.is_valid());
    });
}

#[test]
fn waker_can_drop_cleanup_task_while_leaving_queue_without_deadlock() {
    run_with_timeout(30 * SECOND, || {
        paused_runtime().block_on(async {
            let nodes = Nodes::new(3);
            nodes.occupy([0, 1, 2], "r", 60 * SECOND).await;
            // The cleanup task inherits a request that carries the waiter's ticket.
            nodes.0[2].script(RequestKind::Acquire, [Fault::Hang; 2]);
            let (tasks_tx, tasks_rx) = mpsc::channel();
            let runtime = ManualRuntime(TokioRuntime::new(), tasks_tx);
            let redlock = nodes.builder().runtime(runtime).build().unwrap();
            let mut waiting = redlock.lock("r").into_future().boxed();
            assert!(timeout(10 * MS, &mut waiting).await.is_err());

            let mut cleanup = tasks_rx.recv().unwrap();
            // Let the task go idle before giving it the waker.
            assert!(timeout(MS, &mut cleanup).await.is_err());
            let task = Arc::new(DroppingWaker(Mutex::default()));
            let waker = Waker::from(Arc::clone(&task));
            let poll = cleanup.poll_unpin(&mut Context::from_waker(&waker));
            assert!(poll.is_pending());
            *task.0.lock().unwrap() = Some(cleanup);

            drop(waiting);
            assert!(task.0.lock().unwrap().is_none(), "the task was not woken");
        });
    });
}

#[test]
fn loss_signal_waker_can_drop_its_task_without_deadlock() {
    run_with_timeout(30 * SECOND, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            let nodes = Nodes::new(3);
            let guard = renewing_client(&nodes).lock("r").await.unwrap();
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

#[test]
fn loss_signal_waker_can_check_the_lock_without_deadlock() {
    struct CheckingWaker(redlocks::LossSignal, mpsc::Sender<bool>);
    impl Wake for CheckingWaker {
        fn wake(self: Arc<Self>) {
            self.1.send(self.0.is_valid()).unwrap();
        }
    }
    let (is_valid_tx, is_valid_rx) = mpsc::channel();
    run_with_timeout(30 * SECOND, || {
        paused_runtime().block_on(async {
            let guard = Nodes::new(1).redlock().lock("r").await.unwrap();
            let loss = guard.loss_signal();
            let waker = Waker::from(Arc::new(CheckingWaker(loss.clone(), is_valid_tx)));
            let mut lost = loss.lost().boxed();
            let poll = lost.poll_unpin(&mut Context::from_waker(&waker));
            assert!(poll.is_pending());
            drop(guard);
        });
    });
    assert_eq!(is_valid_rx.try_recv(), Ok(false));
}

#[test]
fn renewal_task_waker_can_drop_a_guard_without_deadlock() {
    struct DropsGuard(Mutex<Option<Guard>>);

    impl Wake for DropsGuard {
        fn wake(self: Arc<Self>) {
            // Unlock first, because the release invokes this waker again.
            let guard = self.0.lock().unwrap().take();
            drop(guard);
        }
    }

    run_with_timeout(30 * SECOND, || {
        paused_runtime().block_on(async {
            let (tasks, spawned) = mpsc::channel();
            let runtime = ManualRuntime(TokioRuntime::new(), tasks);
            let redlock = Nodes::new(1).builder().runtime(runtime).build().unwrap();
            let guard = redlock.lock("dropped").await.unwrap();
            let loss = guard.loss_signal();
            let waker = Waker::from(Arc::new(DropsGuard(Mutex::new(Some(guard)))));
            let mut task = spawned.recv().unwrap();
            // Let the task go idle before giving it the waker.
            assert!(timeout(MS, &mut task).await.is_err());
            let poll = task.poll_unpin(&mut Context::from_waker(&waker));
            assert!(poll.is_pending());
            assert!(loss.is_valid());

            let _due_sooner = redlock.lock("r").ttl(SECOND).await.unwrap();
            assert!(!loss.is_valid(), "the renewal task was not woken");
        });
    });
}

#[tokio::test(start_paused = true)]
async fn panicking_waker_does_not_affect_other_locks_and_tasks() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let kept = redlock.lock("kept").await.unwrap();
    let evicted = redlock.lock("ends").await.unwrap();
    let loss = evicted.loss_signal();
    let mut waiting = async move { loss.lost().await }.map(drop).boxed();
    let waker = Waker::from(Arc::new(PanickingWaker));
    assert!(
        waiting
            .poll_unpin(&mut Context::from_waker(&waker))
            .is_pending()
    );
    // The loss must be reported by the next renewal, not by a waiting task's timer.
    (0..2).for_each(|node| nodes.memory(node).evict(evicted.resource()));
    let loss = evicted.loss_signal();
    let watcher = tokio::spawn(async move { loss.lost().await });
    assert_eq!(watcher.await.unwrap(), Some(LossReason::QuorumLost));
    drop(waiting);
    sleep(10 * SECOND).await;
    assert!(kept.is_valid(), "renewal stopped for the unrelated lock");
    assert_eq!(nodes.count_keys(), 3, "the lost lock was not released");
}

#[tokio::test(start_paused = true)]
async fn panicking_waker_does_not_interrupt_release() {
    let nodes = Nodes::new(3);
    let guard = renewing_client(&nodes).lock("r").await.unwrap();
    let loss = guard.loss_signal();
    let mut waiting = loss.lost().boxed();
    let waker = Waker::from(Arc::new(PanickingWaker));
    let poll = waiting.poll_unpin(&mut Context::from_waker(&waker));
    assert!(poll.is_pending());
    assert!(guard.release().await.is_released());
}

/// The renewal task yields to other tasks even if the nodes always respond immediately.
#[test]
fn continuous_renewal_does_not_starve_other_tasks() {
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

/// Renews locks continuously while their holders extend, release, drop and detach them.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_renewals_neither_lose_locks_nor_leak_keys() {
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
                let watcher = (round % 2 == 0).then(|| {
                    tokio::spawn({
                        let loss = loss.clone();
                        async move { loss.lost().await }
                    })
                });
                if round % 3 == 0 {
                    // This can return `Unavailable` if a later renewal supersedes the extension.
                    let extended = guard.extend(60 * SECOND).await;
                    assert!(
                        !matches!(extended, Err(redlocks::Error::Lost { .. })),
                        "{extended:?}"
                    );
                }
                // In some rounds, hold the lock through a few renewals.
                let renewals = if round % 7 == 0 { 3 } else { 0 };
                for _ in 0..renewals {
                    let expiry = guard.lease().valid_until();
                    while guard.lease().valid_until() == expiry {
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
                if let Some(watcher) = watcher {
                    assert_eq!(watcher.await.unwrap(), None);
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
        "too few renewals: only {extended} extensions in total"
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

/// Renewal resumes on a second runtime if the first shuts down while a renewal is in flight.
#[test]
fn renewal_resumes_on_next_runtime() {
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
        // Catch up, since this runtime's clock didn't advance while the first one was running.
        sleep(200 * MS).await;
        (0..3).for_each(|node| nodes.memory(node).resume());
        let other = redlock.lock("other").await.unwrap();
        sleep(4 * SECOND).await;
        assert!(other.is_valid());
        assert!(guard.is_valid(), "the lock was not renewed");
    });
}

/// When more renewals are due than can run concurrently, the lock that expires soonest goes first.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn renewal_prioritizes_earliest_expiry() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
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
        "the urgent lock was queued behind locks that expire later"
    );
    assert!(others.iter().all(Guard::is_valid));
}
