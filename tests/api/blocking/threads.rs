//! Tests the blocking API across threads, inside async runtimes, and when a thread panics or exits.
//! Runs on in-memory nodes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Barrier,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind};
use redlocks::{
    Error, LossReason, Renewal, Retry,
    blocking::Redlock,
    runtime::{Runtime, TokioRuntime},
};

use super::support::{LONG, MS, Nodes, SECOND};

fn blocking(nodes: &Nodes) -> Redlock {
    Redlock::new(nodes.builder().ttl(LONG)).unwrap()
}

fn on_tokio<T>(body: impl FnOnce() -> T) -> T {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(async { body() })
}

/// Asserts that `drop_guard` blocks until the lock is released or the one-second drop timeout
/// elapses.
fn assert_drop_waits(nodes: &Nodes, drop_guard: impl FnOnce()) {
    let start = Instant::now();
    drop_guard();
    let keys = nodes.count_keys("r");
    assert!(
        keys == 0 || start.elapsed() >= SECOND,
        "{keys} keys are left"
    );
    while nodes.count_keys("r") > 0 {
        assert!(start.elapsed() < LONG / 2, "the lock was never released");
        thread::sleep(MS);
    }
}

#[test]
fn dropping_a_guard_waits_for_the_release() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let start = Instant::now();
    for _ in 0..100 {
        let guard = redlock.try_lock("r").unwrap().unwrap();
        assert_drop_waits(&nodes, || drop(guard));
    }
    assert!(
        start.elapsed() < LONG / 2,
        "drops must return on release, not wait for their timeout"
    );
}

/// Creates a client for a single node, whose releases are slow enough to outlast a call that
/// doesn't wait for them.
fn with_slow_releases() -> (Nodes, Redlock) {
    let nodes = Nodes::new();
    let node = FaultyNode::new(nodes.node(0).clone());
    node.set_rule(|operation, _| match operation {
        RequestKind::Release => Fault::DelayRequest(50 * MS),
        _ => Fault::None,
    });
    let builder = redlocks::Redlock::builder()
        .ttl(LONG)
        .node_timeout(LONG / 4);
    (nodes, Redlock::new(builder.node(node)).unwrap())
}

#[test]
fn dropping_any_kind_of_guard_waits_for_a_slow_release() {
    let (nodes, redlock) = with_slow_releases();
    let lock = redlock.lock_options("r");
    let plain = lock.acquire().unwrap();
    assert_drop_waits(&nodes, || drop(plain));
    let reentrant = lock.reentrant().acquire().unwrap();
    assert_drop_waits(&nodes, || drop(reentrant));
    let fenced = lock.fenced().acquire().unwrap();
    assert_drop_waits(&nodes, || drop(fenced));
}

#[test]
fn resigning_or_dropping_leadership_waits_for_a_slow_release() {
    let (nodes, redlock) = with_slow_releases();
    let elect = || {
        let leadership = redlock.leader("r").spawn().unwrap();
        assert!(leadership.elected(LONG).unwrap().is_some());
        leadership
    };
    elect().resign().unwrap();
    assert_eq!(nodes.count_keys("r"), 0);
    let leadership = elect();
    assert_drop_waits(&nodes, || drop(leadership));
}

#[test]
fn guard_can_outlive_redlock_and_drop_on_another_thread() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let guard = redlock.lock("r").unwrap();
    drop(redlock);
    assert_drop_waits(&nodes, || {
        thread::spawn(move || drop(guard)).join().unwrap()
    });
}

#[test]
fn while_held_reports_loss_before_and_during_body() {
    let nodes = Nodes::new();
    let guard = blocking(&nodes)
        .lock_options("r")
        .renewal(Renewal::every(10 * MS))
        .acquire()
        .unwrap();
    assert_eq!(guard.while_held(|| 7).unwrap(), 7);
    let lose_lock = || {
        let _ = blocking(&nodes).reset("r").unwrap();
        guard.lost(2 * LONG).unwrap().unwrap()
    };
    assert!(matches!(
        guard.while_held(lose_lock),
        Err(Error::Lost { .. })
    ));
    guard
        .while_held(|| panic!("the body ran without the lock"))
        .unwrap_err();
}

#[test]
fn configure_lock_applies_to_semaphore_and_rw_lock() {
    let redlock = blocking(&Nodes::new());
    let permit = redlock
        .semaphore("s", 2)
        .configure_lock(|lock| lock.owner("me"))
        .acquire();
    let writer = redlock
        .rw_lock("r")
        .configure_lock(|lock| lock.owner("me"))
        .write();
    assert_eq!(
        [permit.unwrap().owner(), writer.unwrap().owner()],
        [Some("me"); 2]
    );
}

#[test]
fn panic_releases_lock() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r");
    let run = AssertUnwindSafe(|| {
        lock.run(|_| -> Result<(), Error> { panic!("deliberate panic in the body") })
    });
    catch_unwind(run).unwrap_err();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
    let owner = lock.reentrant();
    let nested = AssertUnwindSafe(|| {
        let _outer = owner.acquire().unwrap();
        let _inner = owner.acquire().unwrap();
        panic!("deliberate panic with nested guards")
    });
    catch_unwind(nested).unwrap_err();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn blocking_calls_fail_inside_async_runtime() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r");
    let assert_cannot_block = |error: Error| {
        assert!(matches!(error, Error::CannotBlock { .. }), "{error}");
        assert!(error.to_string().ends_with("use the async API instead"));
    };
    let mut guards: Vec<_> = (0..4)
        .map(|index| redlock.lock(format!("{index}")).unwrap())
        .collect();
    let calls = nodes.count_calls();
    on_tokio(|| {
        assert_cannot_block(lock.try_acquire().unwrap_err());
        assert_cannot_block(lock.acquire().unwrap_err());
        assert_cannot_block(lock.clone().timeout(SECOND).acquire().unwrap_err());
        assert_cannot_block(
            lock.run(|_| -> Result<(), Error> { panic!("the body ran without the lock") })
                .unwrap_err(),
        );
        assert_cannot_block(lock.reentrant().acquire().unwrap_err());
        assert_cannot_block(redlock.flush(SECOND).unwrap_err());
        let lease = guards[0].lease();
        assert_cannot_block(redlock.adopt(&lease).unwrap_err());
        assert_cannot_block(redlock.extend(&lease, SECOND).unwrap_err());
        assert_cannot_block(redlock.release(&lease).unwrap_err());
        assert_cannot_block(guards[0].extend(SECOND).unwrap_err());
        assert_cannot_block(guards[0].lost(SECOND).unwrap_err());
        assert_cannot_block(guards[0].loss_signal().lost(SECOND).unwrap_err());
        assert_eq!(
            nodes.count_calls(),
            calls,
            "no request should have been sent"
        );
        // Non-blocking calls are still allowed.
        guards[0].check().unwrap();
        // These two locks are released in the background.
        assert_cannot_block(guards.pop().unwrap().release().unwrap_err());
        drop(guards.pop());
    });
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(
        [0, 1, 2, 3].map(|index| nodes.count_keys(&index.to_string())),
        [3, 3, 0, 0]
    );
}

/// Dropping the last handle inside a runtime doesn't block, but the background thread stays alive
/// until the lock is released.
#[test]
fn last_handle_can_be_dropped_inside_async_runtime() {
    for index in 0..100 {
        let nodes = Nodes::new();
        let guard = blocking(&nodes).lock("r").unwrap();
        on_tokio(|| {
            if index % 2 == 0 {
                drop(guard)
            } else {
                drop(guard.release())
            }
        });
        let deadline = Instant::now() + LONG / 2;
        while nodes.count_keys("r") > 0 {
            assert!(Instant::now() < deadline, "the lock was never released");
            thread::sleep(MS);
        }
    }
}

#[test]
fn redlock_can_be_created_and_dropped_inside_async_runtime() {
    let nodes = Nodes::new();
    let (first, second) = on_tokio(|| {
        let invalid = Redlock::new(nodes.builder().ttl(Duration::ZERO)).unwrap_err();
        assert!(matches!(invalid, Error::Config(_)), "{invalid}");
        drop(blocking(&nodes));
        (blocking(&nodes), blocking(&nodes).lock_options("second"))
    });
    // A `Redlock` keeps working after the runtime it was created in has shut down.
    let guard = first
        .lock_options("r")
        .renewal(Renewal::every(50 * MS))
        .acquire()
        .unwrap();
    while nodes.node(0).calls().extend == 0 {
        guard.check().unwrap();
        thread::sleep(MS);
    }
    assert!(second.acquire().unwrap().release().unwrap().is_released());
}

/// A blocking call on a non-Tokio executor blocks that executor, but does not deadlock.
#[test]
fn blocking_calls_work_on_other_executors() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r").renewal(Renewal::every(10 * MS));
    futures::executor::block_on(async {
        let guard = lock.clone().timeout(LONG).acquire().unwrap();
        assert_eq!(guard.lost(50 * MS).unwrap(), None);
        assert!(guard.release().unwrap().is_released());
    });
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn loss_signal_reports_quorum_loss_to_another_thread() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r").renewal(Renewal::every(20 * MS));
    let result = lock.run(|guard| {
        let signal = guard.loss_signal();
        let watcher = thread::spawn(move || signal.lost(LONG).unwrap());
        nodes.wipe_majority();
        // Simulate work that checks the lock periodically.
        while guard.check().is_ok() {
            thread::sleep(MS);
        }
        assert_eq!(watcher.join().unwrap(), Some(LossReason::QuorumLost));
    });
    assert!(matches!(
        result,
        Err(Error::Lost {
            reason: LossReason::QuorumLost,
            ..
        })
    ));
}

#[test]
fn mutual_exclusion_holds_across_threads() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let holders = AtomicU32::new(0);
    let done = AtomicU32::new(0);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let retry = Retry::fixed(5 * MS).jitter(1.0).unwrap().unlimited();
                let lock = redlock.lock_options("r").retry(retry);
                for _ in 0..10 {
                    let run = lock.run(|guard| {
                        assert_eq!(holders.fetch_add(1, SeqCst), 0);
                        guard.check().unwrap();
                        assert_eq!(holders.fetch_sub(1, SeqCst), 1);
                        done.fetch_add(1, SeqCst);
                    });
                    run.unwrap();
                }
            });
        }
    });
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!((done.into_inner(), nodes.count_keys("r")), (80, 0));
}

#[test]
fn threads_with_same_reentrant_owner_share_lock() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let owner = redlock.lock_options("r").reentrant();
    let all_hold_the_lock = Barrier::new(8);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let guard = owner.acquire().unwrap();
                all_hold_the_lock.wait();
                assert_eq!(guard.lease().ttl().get(), LONG);
                drop(guard);
            });
        }
    });
    assert!(redlock.flush(LONG).unwrap());
    assert!(nodes.all().all(|node| node.calls().acquire == 1));
    assert_eq!(nodes.count_keys("r"), 0);
}

/// Creates three nodes, the last of which delays release requests by `delay`.
fn with_one_slow_release(delay: Duration) -> (Nodes, Redlock) {
    let nodes = Nodes::new();
    let runtime: Arc<dyn Runtime> = Arc::new(TokioRuntime::new());
    let node = |node: &MemoryNode| FaultyNode::with_runtime(node.clone(), Arc::clone(&runtime));
    let faulty: Vec<_> = nodes.all().map(node).collect();
    faulty[2].set_rule(move |operation, _| match operation {
        RequestKind::Release => Fault::DelayRequest(delay),
        _ => Fault::None,
    });
    let builder = redlocks::Redlock::builder().ttl(LONG).nodes(faulty);
    (nodes, Redlock::new(builder).unwrap())
}

#[test]
fn dropping_the_last_handle_waits_for_slow_nodes() {
    let (nodes, redlock) = with_one_slow_release(80 * MS);
    let guard = redlock.lock("r").unwrap();
    drop(redlock);
    let start = Instant::now();
    drop(guard);
    let keys = nodes.count_keys("r");
    // On a loaded machine, the 100 ms timeout for slow nodes may elapse first.
    let elapsed = start.elapsed();
    assert!(
        keys == 0 || elapsed >= 100 * MS,
        "{keys} keys after {elapsed:?}"
    );
    assert!(
        keys <= 1 || elapsed >= SECOND,
        "{keys} keys after {elapsed:?}"
    );
}

#[test]
fn drop_times_out_on_unresponsive_nodes() {
    let (nodes, redlock) = with_one_slow_release(LONG);
    nodes.node(0).hang();
    let start = Instant::now();
    let guard = redlock.lock("r").unwrap();
    nodes.node(1).hang();
    drop(guard);
    assert!(!redlock.flush(MS).unwrap());
    drop(redlock);
    assert!(start.elapsed() < LONG / 4, "{:?}", start.elapsed());
}

#[test]
fn dropping_a_guard_inside_an_async_runtime_does_not_wait() {
    let nodes = Nodes::new();
    let hold = |index| {
        let builder = nodes.builder().ttl(LONG).node_timeout(LONG / 2);
        let redlock = Redlock::new(builder).unwrap();
        let guard = redlock.lock(format!("r{index}")).unwrap();
        let owner = redlock.lock_options(format!("nested{index}")).reentrant();
        (guard, owner.acquire().unwrap())
    };
    let guards: Vec<_> = (0..20).map(hold).collect();
    nodes.all().for_each(MemoryNode::hang);
    // Outside a runtime, each drop would block for one second.
    let elapsed = on_tokio(|| {
        let start = Instant::now();
        drop(guards);
        start.elapsed()
    });
    assert!(elapsed < 10 * SECOND, "{elapsed:?}");
    nodes.all().for_each(MemoryNode::resume);
}
