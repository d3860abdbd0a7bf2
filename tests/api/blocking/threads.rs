//! The blocking API on several threads, inside async runtimes, and in threads that panic or end.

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

/// Checks that a drop has waited for the release, or for the whole second that it may wait.
fn assert_drop_waits(nodes: &Nodes, drop_guard: impl FnOnce()) {
    let start = Instant::now();
    drop_guard();
    let keys = nodes.count_keys("r");
    assert!(
        keys == 0 || start.elapsed() >= SECOND,
        "{keys} keys are left"
    );
    while nodes.count_keys("r") > 0 {
        assert!(start.elapsed() < LONG / 2, "the key is still there");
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
        "the drops wait for their time limit"
    );
}

#[test]
fn a_guard_can_be_dropped_on_another_thread_and_after_the_redlock() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let guard = redlock.lock("r").unwrap();
    drop(redlock);
    assert_drop_waits(&nodes, || {
        thread::spawn(move || drop(guard)).join().unwrap()
    });
}

#[test]
fn while_held_reports_a_loss_before_and_during_the_body() {
    let nodes = Nodes::new();
    let guard = blocking(&nodes)
        .lock_options("r")
        .renewal(Renewal::every(10 * MS))
        .acquire()
        .unwrap();
    assert_eq!(guard.while_held(|| 7).unwrap(), 7);
    let lose = || {
        let _ = blocking(&nodes).reset("r").unwrap();
        guard.lost(2 * LONG).unwrap().unwrap()
    };
    assert!(matches!(guard.while_held(lose), Err(Error::Lost { .. })));
    guard.while_held(|| panic!("without the lock")).unwrap_err();
}

#[test]
fn permits_have_the_settings_of_locked() {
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
fn a_panic_releases_the_lock() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r");
    let run = AssertUnwindSafe(|| lock.run(|_| -> Result<(), Error> { panic!("in the body") }));
    catch_unwind(run).unwrap_err();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
    let owner = lock.reentrant();
    let nested = AssertUnwindSafe(|| {
        let _outer = owner.acquire().unwrap();
        let _inner = owner.acquire().unwrap();
        panic!("in a nested lock")
    });
    catch_unwind(nested).unwrap_err();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn blocking_calls_inside_an_async_runtime_return_an_error() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r");
    let refused = |error: Error| {
        assert!(matches!(error, Error::CannotBlock(_)), "{error}");
        assert!(error.to_string().ends_with("use the async API instead"));
    };
    let mut guards: Vec<_> = (0..4)
        .map(|number| redlock.lock(format!("{number}")).unwrap())
        .collect();
    let calls = nodes.count_calls();
    on_tokio(|| {
        refused(lock.try_acquire().unwrap_err());
        refused(lock.acquire().unwrap_err());
        refused(lock.clone().timeout(SECOND).acquire().unwrap_err());
        refused(
            lock.run(|_| -> Result<(), Error> { panic!("without the lock") })
                .unwrap_err(),
        );
        refused(lock.reentrant().acquire().unwrap_err());
        refused(redlock.flush(SECOND).unwrap_err());
        let lease = guards[0].lease();
        refused(redlock.adopt(&lease).unwrap_err());
        refused(redlock.extend(&lease, SECOND).unwrap_err());
        refused(redlock.release(&lease).unwrap_err());
        refused(guards[0].extend(SECOND).unwrap_err());
        refused(guards[0].lost(SECOND).unwrap_err());
        refused(guards[0].loss_signal().lost(SECOND).unwrap_err());
        assert_eq!(nodes.count_calls(), calls, "no request must be sent");
        // Calls that do not wait are allowed.
        guards[0].check().unwrap();
        // These two locks are released in the background.
        refused(guards.pop().unwrap().release().unwrap_err());
        drop(guards.pop());
    });
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(
        [0, 1, 2, 3].map(|number| nodes.count_keys(&number.to_string())),
        [3, 3, 0, 0]
    );
}

/// The background thread continues until the lock is released, although the drop does not wait for
/// it.
#[test]
fn the_last_handle_can_be_dropped_inside_an_async_runtime() {
    for number in 0..100 {
        let nodes = Nodes::new();
        let guard = blocking(&nodes).lock("r").unwrap();
        on_tokio(|| {
            if number % 2 == 0 {
                drop(guard)
            } else {
                drop(guard.release())
            }
        });
        let deadline = Instant::now() + LONG / 2;
        while nodes.count_keys("r") > 0 {
            assert!(Instant::now() < deadline, "the key is still there");
            thread::sleep(MS);
        }
    }
}

#[test]
fn a_redlock_can_be_created_and_dropped_inside_an_async_runtime() {
    let nodes = Nodes::new();
    let (first, second) = on_tokio(|| {
        let invalid = Redlock::new(nodes.builder().ttl(Duration::ZERO)).unwrap_err();
        assert!(matches!(invalid, Error::Config(_)), "{invalid}");
        drop(blocking(&nodes));
        (blocking(&nodes), blocking(&nodes).lock_options("second"))
    });
    // The redlock still works after the runtime that created it has shut down.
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

/// This blocks the executor, but does not deadlock.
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
fn a_thread_can_wait_for_the_loss_while_another_one_works() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let lock = redlock.lock_options("r").renewal(Renewal::every(20 * MS));
    let result = lock.run(|guard| {
        let signal = guard.loss_signal();
        let watch = thread::spawn(move || signal.lost(LONG).unwrap());
        nodes.lose_the_majority();
        // Continues to work, and checks the lock from time to time.
        while guard.check().is_ok() {
            thread::sleep(MS);
        }
        assert_eq!(watch.join().unwrap(), Some(LossReason::QuorumLost));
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
fn threads_exclude_each_other() {
    let nodes = Nodes::new();
    let redlock = blocking(&nodes);
    let inside = AtomicU32::new(0);
    let done = AtomicU32::new(0);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let retry = Retry::fixed(5 * MS).jitter(1.0).unwrap().unlimited();
                let lock = redlock.lock_options("r").retry(retry);
                for _ in 0..10 {
                    let run = lock.run(|guard| {
                        assert_eq!(inside.fetch_add(1, SeqCst), 0);
                        guard.check().unwrap();
                        assert_eq!(inside.fetch_sub(1, SeqCst), 1);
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
fn threads_of_one_reentrant_owner_share_the_lock() {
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

/// Three nodes. The last one answers releases after this delay.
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
    // A busy machine can use up the 100 ms that slow nodes get.
    let took = start.elapsed();
    assert!(keys == 0 || took >= 100 * MS, "{keys} keys after {took:?}");
    assert!(keys <= 1 || took >= SECOND, "{keys} keys after {took:?}");
}

#[test]
fn dropping_a_guard_or_a_redlock_waits_for_a_limited_time() {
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
    let hold = |number| {
        let builder = nodes.builder().ttl(LONG).node_timeout(LONG / 2);
        let redlock = Redlock::new(builder).unwrap();
        let guard = redlock.lock(format!("r{number}")).unwrap();
        let owner = redlock.lock_options(format!("nested{number}")).reentrant();
        (guard, owner.acquire().unwrap())
    };
    let guards: Vec<_> = (0..20).map(hold).collect();
    nodes.all().for_each(MemoryNode::hang);
    // Outside of a runtime, each drop would wait for one second.
    let took = on_tokio(|| {
        let start = Instant::now();
        drop(guards);
        start.elapsed()
    });
    assert!(took < 10 * SECOND, "{took:?}");
    nodes.all().for_each(MemoryNode::resume);
}
