//! Tests calls that start on one Tokio runtime and continue or complete on another, against
//! in-memory nodes.

use std::{
    future::{Future, pending},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{Arc, Barrier, Mutex, mpsc},
    task::Poll,
    thread,
    time::Duration,
};

use futures::{
    FutureExt, TryFutureExt,
    channel::oneshot,
    future::{BoxFuture, Either, Shared},
    join, try_join,
};
use redlock_testkit::{Fault, MemoryNode, NodeExt, RequestKind};
use redlocks::{
    Error, Guard, Redlock, Renewal,
    cache::{Cache, CacheError, ComputeError},
    node::{Resource, Token, Ttl, async_trait},
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{
    runtime::Handle,
    task::{JoinSet, yield_now},
    time::{Instant, timeout},
};

use super::custom_node::CustomNode;
use crate::support::{MS, Nodes, SECOND, paused_runtime, run_with_timeout};

/// Two runtimes and a client whose background task runs on the first.
struct TwoRuntimes {
    first: tokio::runtime::Runtime,
    second: tokio::runtime::Runtime,
    nodes: [MemoryNode; 3],
    gate: Arc<Mutex<Option<Gate>>>,
    redlock: Redlock,
}

/// Blocks one kind of request until the sender is dropped. A timer wouldn't work here because it
/// stops with its runtime.
type Gate = (RequestKind, Shared<oneshot::Receiver<()>>);

impl TwoRuntimes {
    fn new() -> Self {
        let first = paused_runtime();
        let second = paused_runtime();
        let gate = Arc::<Mutex<Option<Gate>>>::default();
        let (nodes, redlock) = first.block_on(async {
            let nodes = ["a", "b", "c"].map(MemoryNode::named);
            let mut builder = Redlock::builder().ttl(SECOND).node_timeout(50 * MS);
            for (node, label) in nodes.iter().zip(["a", "b", "c"]) {
                let gate = Arc::clone(&gate);
                builder = builder.node(CustomNode::new(
                    label,
                    node.clone(),
                    move |kind, response| match gate.lock().unwrap().clone() {
                        Some((blocked, gate)) if blocked == kind => gate.then(|_| response).boxed(),
                        _ => response,
                    },
                ));
            }
            let redlock = builder.renewal(Renewal::off()).build().unwrap();
            redlock.lock("first").await.unwrap().release().await;
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            (nodes, redlock)
        });
        Self {
            first,
            second,
            nodes,
            gate,
            redlock,
        }
    }

    /// Blocks `operation` requests until the returned sender is dropped.
    fn block(&self, operation: RequestKind) -> oneshot::Sender<()> {
        let (unblock, unblocked) = oneshot::channel();
        *self.gate.lock().unwrap() = Some((operation, unblocked.shared()));
        unblock
    }

    /// Shuts down the second runtime and drops `call`, which was started on it. Once the first
    /// runtime's background task has taken over, unblocks the nodes and asserts that no key leaks.
    fn assert_clean_after_shutdown(
        self,
        call: Pin<Box<impl Future>>,
        unblock: oneshot::Sender<()>,
    ) {
        let Self {
            first,
            second,
            nodes,
            redlock,
            ..
        } = self;
        drop(second);
        drop(call);
        first.block_on(async {
            yield_now().await;
            drop(unblock);
            let start = Instant::now();
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            assert!(start.elapsed() < 900 * MS, "the keys may have expired");
        });
        let has_key = |node: &MemoryNode| node.keys().iter().any(|key| key.token != other_client());
        assert!(!nodes.iter().any(has_key), "a key was leaked");
    }
}

fn other_client() -> Token {
    Token::from_bytes(*b"another client").unwrap()
}

fn assert_pending_on(runtime: &tokio::runtime::Runtime, call: &mut (impl Future + Unpin)) {
    runtime.block_on(async {
        assert!(
            futures::poll!(call).is_pending(),
            "the call has already completed"
        )
    });
}

#[test]
fn release_completes_in_background_after_runtime_shutdown() {
    let setup = TwoRuntimes::new();
    let guard = setup
        .second
        .block_on(setup.redlock.lock("r").into_future())
        .unwrap();
    let unblock = setup.block(RequestKind::Release);
    let mut release = Box::pin(guard.release());
    assert_pending_on(&setup.second, &mut release);
    setup.assert_clean_after_shutdown(release, unblock);
}

#[test]
fn contended_attempt_is_cleaned_up_after_runtime_shutdown() {
    let setup = TwoRuntimes::new();
    setup.first.block_on(async {
        let resource = Resource::new("r").unwrap();
        let ttl = Ttl::new(60 * SECOND).unwrap();
        for node in &setup.nodes[1..] {
            node.acquire(&resource, &other_client(), ttl).await.unwrap();
        }
    });
    let unblock = setup.block(RequestKind::Release);
    let lock = setup.redlock.lock("r");
    let mut attempt = Box::pin(async move { lock.try_acquire().await });
    assert_pending_on(&setup.second, &mut attempt);
    assert_eq!(
        setup.nodes[0].keys().len(),
        1,
        "expected a key awaiting release"
    );
    setup.assert_clean_after_shutdown(attempt, unblock);
}

#[test]
fn shared_reentrant_attempt_survives_runtime_shutdown() {
    let setup = TwoRuntimes::new();
    let owner = setup.redlock.lock("r").reentrant();
    let mut first_call = Box::pin(owner.acquire());
    let mut second_call = Box::pin(owner.acquire());
    let unblock = setup.block(RequestKind::Acquire);
    assert_pending_on(&setup.second, &mut first_call);
    assert_pending_on(&setup.first, &mut second_call);
    drop(setup.second);
    drop(first_call);
    assert_pending_on(&setup.first, &mut second_call);
    drop(unblock);
    let guard = setup.first.block_on(second_call).unwrap();
    assert_eq!(guard.depth(), 1);
    setup.first.block_on(guard.release()).unwrap();
}

#[test]
fn timer_from_idle_runtime_wakes_task_on_another_runtime() {
    let first = paused_runtime();
    let second = paused_runtime();
    let clock = TokioRuntime::new();
    let mut timer = {
        let _enter = second.enter();
        clock.sleep_until(clock.now().saturating_add(SECOND))
    };
    assert_pending_on(&second, &mut timer);
    // Moving to another runtime must not fire the timer early.
    assert_pending_on(&first, &mut timer);
    assert_pending_on(&second, &mut timer);
    let limit = || tokio::time::sleep(2 * SECOND);
    let first_to_complete =
        first.block_on(async { futures::future::select(timer, Box::pin(limit())).await });
    assert!(
        matches!(first_to_complete, Either::Left(_)),
        "the timer did not wake the task"
    );
}

#[test]
fn timer_from_dropped_runtime_does_not_affect_call_outside_runtime() {
    let setup = TwoRuntimes::new();
    let unblock = setup.block(RequestKind::Acquire);
    let mut first = setup.redlock.lock("r").into_future();
    assert_pending_on(&setup.second, &mut first);
    drop(unblock);
    let _guard = setup.second.block_on(first).unwrap();
    let _blocked = setup.block(RequestKind::Acquire);
    drop(setup.second);
    assert!(
        setup
            .redlock
            .lock("s")
            .into_future()
            .now_or_never()
            .is_none()
    );
}

/// Nothing would renew a lock that was acquired at this point.
#[test]
fn acquire_fails_after_the_only_runtime_has_shut_down() {
    let setup = TwoRuntimes::new();
    drop((setup.first, setup.second));
    let result = setup.redlock.lock("r").try_acquire().now_or_never();
    assert!(
        matches!(result, Some(Err(Error::NoRuntime(_)))),
        "{result:?}"
    );
}

/// A call that waits for another task sends no requests of its own, but it still needs timers.
#[test]
fn local_waits_fail_after_the_only_runtime_has_shut_down() {
    let runtime = paused_runtime();
    let (nodes, redlock) = runtime.block_on(async {
        let nodes = Nodes::new(1);
        let redlock = nodes.redlock();
        (nodes, redlock)
    });
    let lock = redlock.lock("held").timeout(SECOND);
    let releasing = redlock.lock("releasing");
    let semaphore = redlock.semaphore("semaphore", 1).timeout(SECOND);
    let rw_lock = redlock.rw_lock("rw").timeout(SECOND);
    let (_guards, released) = runtime.block_on(async {
        let guards = try_join!(lock.acquire(), semaphore.acquire(), rw_lock.write());
        (guards.unwrap(), releasing.acquire().await.unwrap())
    });
    // These calls stay at the front of their queues, so later calls have to wait behind them.
    let mut first_calls = Box::pin(async { join!(semaphore.acquire(), rw_lock.read()) });
    assert_pending_on(&runtime, &mut first_calls);
    nodes.script(0, RequestKind::Release, Fault::DelayRequest(SECOND));
    let mut release = Box::pin(released.release());
    assert_pending_on(&runtime, &mut release);
    drop(runtime);

    let job = redlock.once("held", "today", 60 * SECOND);
    let election = redlock.leader("held");
    let compute = redlock.get_or_compute(&UnresponsiveCache, "k", SECOND);
    let compute = compute.run(async || Ok::<_, ()>(String::new()));
    let compute = compute.map_err(|error| match error {
        ComputeError::Lock(error) => error,
        other => panic!("{other:?}"),
    });
    let failures = [
        ("acquire", failure(lock.acquire())),
        ("try_acquire", failure(lock.try_acquire())),
        ("try during a release", failure(releasing.try_acquire())),
        ("reentrant", failure(lock.reentrant().acquire())),
        ("permit", failure(semaphore.acquire())),
        ("try permit", failure(semaphore.try_acquire())),
        ("read", failure(rw_lock.read())),
        ("try_read", failure(rw_lock.try_read())),
        ("write", failure(rw_lock.write())),
        ("try_write", failure(rw_lock.try_write())),
        ("job", failure(job.run(async |_| ()))),
        ("election", failure(election.run(async |_| ()))),
        ("get_or_compute", failure(compute)),
    ];
    let unexpected: Vec<_> = failures
        .iter()
        .filter(|(_, failure)| !matches!(failure, Ok(Some(Error::NoRuntime(_)))))
        .collect();
    assert!(unexpected.is_empty(), "{unexpected:?}");
}

/// Polls `call` once, and returns its error or its panic.
fn failure<T>(call: impl Future<Output = Result<T, Error>>) -> thread::Result<Option<Error>> {
    catch_unwind(AssertUnwindSafe(|| call.now_or_never()?.err()))
}

#[derive(Debug)]
struct UnresponsiveCache;

#[async_trait]
impl Cache for UnresponsiveCache {
    async fn read(&self, _: &str) -> Result<Option<Vec<u8>>, CacheError> {
        pending().await
    }

    async fn write(&self, _: &str, _: &[u8], _: Ttl) -> Result<(), CacheError> {
        pending().await
    }
}

/// A runtime whose first `spawn` waits at a barrier twice, so that a test can act in between.
#[derive(Debug)]
struct SlowSpawnRuntime {
    runtime: TokioRuntime,
    barrier: Mutex<Option<Arc<Barrier>>>,
}

impl Runtime for SlowSpawnRuntime {
    fn now(&self) -> Moment {
        self.runtime.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.runtime.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        let barrier = self.barrier.lock().unwrap().take();
        if let Some(barrier) = barrier {
            barrier.wait();
            barrier.wait();
        }
        self.runtime.spawn(task)
    }
}

/// Two background tasks would keep waking each other to take over the renewal timer.
#[test]
fn racing_first_calls_leave_one_background_task() {
    let scenario = async {
        let barrier = Arc::new(Barrier::new(2));
        let runtime = SlowSpawnRuntime {
            runtime: TokioRuntime::new(),
            barrier: Mutex::new(Some(Arc::clone(&barrier))),
        };
        let builder = Redlock::builder().node(MemoryNode::named("a"));
        let redlock = builder.runtime(runtime).build().unwrap();

        let loser = redlock.lock("loser").into_future();
        let handle = Handle::current();
        let loser = thread::spawn(move || handle.block_on(loser));
        barrier.wait();
        // The deferred release keeps the winner's task busy.
        drop(redlock.lock("winner").min_hold(SECOND).await.unwrap());
        barrier.wait();
        let _guard = loser.join().unwrap().unwrap();

        yield_now().await;
        assert_eq!(Handle::current().metrics().num_alive_tasks(), 1);
    };
    run_with_timeout(60 * SECOND, || paused_runtime().block_on(scenario));
}

/// A runtime that can stop partway through its shutdown, as a multi-threaded Tokio runtime does
/// while it waits for a poll to return. Its tasks are gone by then, but its timers still work.
#[derive(Debug)]
struct ClosingRuntime {
    runtime: TokioRuntime,
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl ClosingRuntime {
    async fn close(&self) {
        let mut tasks = self.tasks.lock().unwrap().take().unwrap();
        tasks.shutdown().await;
    }
}

impl Runtime for ClosingRuntime {
    fn now(&self) -> Moment {
        self.runtime.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.runtime.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        if let Some(tasks) = &mut *self.tasks.lock().unwrap() {
            tasks.spawn(task);
        }
        Ok(())
    }
}

/// If this poll never returned, the process could never exit.
#[test]
fn permit_waiter_yields_to_runtime_that_is_shutting_down() {
    let scenario = async {
        let runtime = Arc::new(ClosingRuntime {
            runtime: TokioRuntime::new(),
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        let nodes = Nodes::new(1);
        let builder = nodes.builder().runtime(Arc::clone(&runtime));
        let semaphore = builder.build().unwrap().semaphore("s", 1);
        let _permit = semaphore.acquire().await.unwrap();

        // The waiter only starts to watch the permit once it has acquired the semaphore's gate.
        nodes.script(0, RequestKind::Acquire, Fault::DelayReply(MS));
        let mut waiter = Box::pin(semaphore.acquire());
        assert!(futures::poll!(&mut waiter).is_pending());
        runtime.close().await;
        tokio::time::sleep(2 * MS).await;
        assert!(!matches!(futures::poll!(waiter), Poll::Ready(Ok(_))));
    };
    run_with_timeout(60 * SECOND, || paused_runtime().block_on(scenario));
}

/// A runtime that runs post-shutdown cleanup in virtual time and reports whether it finished within
/// a minute.
#[derive(Debug)]
struct VirtualShutdownRuntime {
    runtime: TokioRuntime,
    finished_tx: mpsc::Sender<bool>,
}

impl VirtualShutdownRuntime {
    fn new() -> (Self, mpsc::Receiver<bool>) {
        let (finished_tx, finished_rx) = mpsc::channel();
        let runtime = TokioRuntime::new();
        (
            Self {
                runtime,
                finished_tx,
            },
            finished_rx,
        )
    }
}

impl Runtime for VirtualShutdownRuntime {
    fn now(&self) -> Moment {
        self.runtime.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.runtime.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.runtime.spawn(task)
    }

    fn finish(&self, task: BoxFuture<'static, ()>) {
        let finished_tx = self.finished_tx.clone();
        thread::spawn(move || {
            let result = paused_runtime().block_on(async { timeout(60 * SECOND, task).await });
            finished_tx.send(result.is_ok()).unwrap();
        });
    }
}

#[test]
fn release_at_shutdown_gives_up_with_no_quorum() {
    let (runtime, finished_rx) = VirtualShutdownRuntime::new();
    let nodes = MemoryNode::cluster(3);
    let tokio = paused_runtime();
    let redlock = Redlock::builder()
        .nodes(nodes.clone())
        .runtime(runtime)
        .build()
        .unwrap();
    let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
    nodes[..2].iter().for_each(MemoryNode::hang);
    drop(tokio);
    drop(guard);
    assert!(
        finished_rx.recv_timeout(60 * SECOND).unwrap(),
        "cleanup is still waiting for the unresponsive nodes"
    );
}

#[test]
fn runtime_shutdown_does_not_cut_min_hold_short() {
    let node = MemoryNode::named("a");
    let redlock = Redlock::builder().node(node.clone()).build().unwrap();
    let lock = redlock.lock("r").ttl(600 * SECOND).min_hold(600 * SECOND);
    let tokio = paused_runtime();
    tokio.block_on(async { drop(lock.await.unwrap()) });
    drop(tokio);
    assert_eq!(node.keys().len(), 1);
}

#[test]
fn release_at_shutdown_waits_for_slow_quorum() {
    let (runtime, finished_rx) = VirtualShutdownRuntime::new();
    let nodes = Nodes::new(1);
    nodes.script(0, RequestKind::Release, Fault::DelayRequest(900 * MS));
    let redlock = nodes.builder().runtime(runtime).build().unwrap();
    drop(acquire_and_shut_down(&redlock, "r"));
    assert!(finished_rx.recv_timeout(60 * SECOND).unwrap());
    assert_eq!(nodes.memory(0).calls().release, 1);
}

#[test]
fn release_at_shutdown_waits_100_ms_for_slow_nodes() {
    for (delay, keys) in [(95 * MS, 0), (105 * MS, 1)] {
        let (runtime, finished_rx) = VirtualShutdownRuntime::new();
        let nodes = MemoryNode::cluster(3);
        let tokio = paused_runtime();
        let slow = CustomNode::new("slow", nodes[2].clone(), move |kind, response| match kind {
            RequestKind::Release => tokio::time::sleep(delay).then(|()| response).boxed(),
            _ => response,
        });
        let builder = Redlock::builder().nodes(nodes[..2].to_vec()).node(slow);
        let redlock = builder.ttl(600 * SECOND).runtime(runtime).build().unwrap();
        let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
        assert!(tokio.block_on(redlock.flush(FLUSH_TIMEOUT)));
        drop(tokio);
        drop(guard);
        assert!(finished_rx.recv_timeout(60 * SECOND).unwrap());
        let key_counts: Vec<_> = nodes.iter().map(|node| node.keys().len()).collect();
        assert_eq!(key_counts, [0, 0, keys], "{delay:?}");
    }
}

/// A runtime whose clock only moves when a test sets it, and whose timers never fire. It runs
/// post-shutdown cleanup on a new thread.
#[derive(Debug, Default)]
struct ManualClockRuntime {
    runtime: TokioRuntime,
    clock: Arc<Mutex<Duration>>,
    /// The real time that the cleanup thread takes to start.
    cleanup_delay: Duration,
}

impl Runtime for ManualClockRuntime {
    fn now(&self) -> Moment {
        Moment::from_duration(*self.clock.lock().unwrap())
    }

    fn sleep_until(&self, _: Moment) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.runtime.spawn(task)
    }

    fn finish(&self, task: BoxFuture<'static, ()>) {
        let delay = self.cleanup_delay;
        thread::spawn(move || {
            thread::sleep(delay);
            paused_runtime().block_on(task);
        });
    }
}

/// The one-second limit applies to each shutdown, and only starts once there's a lock to release.
#[test]
fn guard_dropped_after_shutdown_blocks_until_released() {
    let runtime = ManualClockRuntime {
        cleanup_delay: 50 * MS,
        ..ManualClockRuntime::default()
    };
    let clock = Arc::clone(&runtime.clock);
    let nodes = Nodes::new(1);
    let redlock = nodes.builder().runtime(runtime).build().unwrap();
    for shutdown in ["first", "second"] {
        let guard = acquire_and_shut_down(&redlock, shutdown);
        *clock.lock().unwrap() += 2 * SECOND;
        let start = Instant::now();
        drop(guard);
        // A loaded machine may reach the limit.
        assert!(
            nodes.tokens(shutdown) == [None] || start.elapsed() >= SECOND,
            "the {shutdown} shutdown didn't wait for the release"
        );
    }
}

/// A loaded machine may reach the one-second limit occasionally, but not on every shutdown.
#[test]
fn guard_dropped_after_shutdown_stops_blocking_once_released() {
    let builder = Nodes::new(1).builder();
    let redlock = builder
        .runtime(ManualClockRuntime::default())
        .build()
        .unwrap();
    let returns_before_limit = |number: u32| {
        let guard = acquire_and_shut_down(&redlock, &number.to_string());
        let start = Instant::now();
        drop(guard);
        start.elapsed() < SECOND
    };
    assert!((0..20).any(returns_before_limit));
}

#[test]
fn completed_release_is_not_repeated_at_shutdown() {
    let nodes = Nodes::new(1);
    let redlock = nodes
        .builder()
        .runtime(ManualClockRuntime::default())
        .build()
        .unwrap();
    let tokio = paused_runtime();
    tokio.block_on(async {
        drop(redlock.lock("r").await.unwrap());
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
    });
    drop(tokio);
    assert_eq!(nodes.memory(0).calls().release, 1);
}

/// Returns a guard that has outlived the runtime it was acquired on.
fn acquire_and_shut_down(redlock: &Redlock, resource: &str) -> Guard {
    let lock = redlock.lock(resource).ttl(600 * SECOND).into_future();
    paused_runtime().block_on(lock).unwrap()
}

/// A timer is tied to one runtime, so this test fails if concurrent requests share a timer.
#[test]
fn node_timeout_fires_while_another_runtime_is_idle() {
    for running in 0..2 {
        let runtimes = [paused_runtime(), paused_runtime()];
        let node = MemoryNode::named("a");
        node.hang();
        let redlock = Redlock::builder()
            .node(node)
            .node_timeout(100 * MS)
            .build()
            .unwrap();
        let mut attempts = Vec::new();
        for (runtime, name) in runtimes.iter().zip(["first", "second"]) {
            let lock = redlock.lock(name);
            attempts.push(runtime.spawn(async move { lock.try_acquire().await }));
            runtime.block_on(yield_now());
        }
        assert!(!attempts.iter().any(|attempt| attempt.is_finished()));
        let attempt = async { timeout(60 * SECOND, &mut attempts[running]).await };
        let result = runtimes[running]
            .block_on(attempt)
            .expect("the node timeout never fired")
            .unwrap();
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
}
