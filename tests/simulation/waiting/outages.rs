//! Verifies how long calls wait, and what they return, while simulated nodes are failing.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use redlock_core::{Error, Guard, RestartPolicy, Ttl};
use redlock_testkit::MemoryNode;

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
fn quorum_loss_fails_wait_at_timeout_or_within_ten_seconds_by_default() {
    for fail in [MemoryNode::crash, MemoryNode::hang] {
        let fleet = Fleet::new(1, MS);
        fail(&fleet.nodes()[0]);
        let redlock = fleet.process();
        let assert_unavailable =
            |result: Result<Guard, _>| assert!(matches!(result, Err(Error::Unavailable(_))));
        let task = |number: u32| {
            redlock
                .lock((number % 10).to_string())
                .into_future()
                .map(assert_unavailable)
        };
        let elapsed = fleet.time(join_all((0..200).map(task)).map(drop));
        let semaphore = redlock.semaphore("s", 3);
        let rw_lock = redlock.rw_lock("rw");
        let times = [
            elapsed,
            fleet.time(task(0)),
            fleet.time(semaphore.acquire().map(assert_unavailable)),
            fleet.time(
                semaphore
                    .acquire_many(2)
                    .map(|many| drop(many.unwrap_err())),
            ),
            fleet.time(rw_lock.read().map(assert_unavailable)),
            fleet.time(rw_lock.write().map(assert_unavailable)),
            fleet.time(redlock.check().map(|report| drop(report.unwrap_err()))),
        ];
        println!("{times:?}");
        let is_in_range = |elapsed| (5 * SECOND..10 * SECOND).contains(elapsed);
        assert!(times.iter().all(is_in_range), "{times:?}");

        let assert_timed_out = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
        let lock = redlock.lock("a").timeout(40 * SECOND);
        assert_eq!(
            fleet.time(lock.into_future().map(assert_timed_out)),
            40 * SECOND
        );
    }
}

#[test]
fn slow_node_needed_for_quorum_is_not_an_outage() {
    let fleet = Fleet::new(3, MS);
    let other = fleet
        .builder_on([fleet.cluster.links().remove(0)])
        .build()
        .unwrap();
    let _minority = fleet.acquire(other.lock("r"));
    let links = fleet.cluster.links();
    links[2].extra_latency(300 * MS);
    let lock = fleet.builder_on(links).build().unwrap().lock("r");
    drop(fleet.acquire(lock.timeout(10 * SECOND)));
}

#[test]
fn timeout_bounds_every_call_to_unresponsive_node() {
    let fleet = Fleet::new(1, MS);
    fleet.nodes()[0].hang();
    let builder = fleet.builder(Duration::ZERO).timeout(100 * MS);
    let redlock = builder.build().unwrap();
    let lock = redlock.lock("r");
    let owner = lock.clone().reentrant();
    let semaphore = redlock.semaphore("s", 3);
    let rw_lock = redlock.rw_lock("rw");
    let job = redlock.once_per_tick("job", 60 * SECOND);
    let calls = [
        lock.clone().into_future().map(Result::err).boxed(),
        lock.try_acquire().map(Result::err).boxed(),
        owner.acquire().map(Result::err).boxed(),
        owner.try_acquire().map(Result::err).boxed(),
        semaphore.acquire().map(Result::err).boxed(),
        semaphore.acquire_many(2).map(Result::err).boxed(),
        semaphore.try_acquire().map(Result::err).boxed(),
        rw_lock.read().map(Result::err).boxed(),
        rw_lock.try_read().map(Result::err).boxed(),
        rw_lock.write().map(Result::err).boxed(),
        rw_lock.try_write().map(Result::err).boxed(),
        job.acquire().map(Result::err).boxed(),
        job.is_done().map(Result::err).boxed(),
    ];
    for (number, call) in calls.into_iter().enumerate() {
        let assert_timed_out =
            |error| assert!(matches!(error, Some(Error::TimedOut { .. })), "{error:?}");
        assert_eq!(
            fleet.time(call.map(assert_timed_out)),
            100 * MS,
            "call {number}"
        );
    }
}

#[test]
fn try_acquire_reports_held_when_node_with_key_fails() {
    for fail in [MemoryNode::crash, MemoryNode::hang] {
        let fleet = Fleet::new(3, MS);
        let guard = fleet.acquire(fleet.process().lock("r").ttl(3_600 * SECOND));
        fleet.nodes()[2].evict(guard.resource());
        fail(&fleet.nodes()[0]);
        let lock = fleet.process().lock("r");
        for lock in [lock.clone(), lock.clone().timeout(100 * MS)] {
            assert!(fleet.sim.block_on(lock.try_acquire()).unwrap().is_none());
        }
        let error = fleet
            .sim
            .block_on(lock.timeout(Duration::ZERO).into_future());
        let error = error.unwrap_err();
        assert!(matches!(error, Error::TimedOut { .. }) && error.is_contended());
    }
}

#[test]
fn zero_timeout_calls_do_not_fail_waiters_while_node_hangs() {
    let fleet = Fleet::new(3, MS);
    fleet.nodes()[0].hang();
    let processes = [(); 8].map(|()| fleet.process());
    let failures = Log::default();
    for number in 0..2_400 {
        let timeout = [Duration::ZERO, 2 * SECOND][number % 2];
        let lock = processes[number % 8].lock("r").timeout(timeout);
        let (sim, failures) = (fleet.sim.clone(), failures.clone());
        fleet.spawn(async move {
            match lock.await {
                Ok(_guard) => sim.sleep(2 * MS).await,
                Err(error) if !timeout.is_zero() => failures.add(error),
                Err(_) => {}
            }
        });
        fleet
            .sim
            .advance(fleet.sim.random().between(Duration::ZERO, 25 * MS));
    }
    fleet.sim.advance(2 * SECOND);
    assert_eq!(failures.len(), 0, "{:?}", failures.take().first());
}

#[test]
fn quarantine_fails_job_mark_but_not_acquire() {
    let fleet = Fleet::new(1, MS);
    let node = &fleet.nodes()[0];
    let max_ttl = Ttl::new(50 * SECOND).unwrap();
    node.restart_policy(RestartPolicy::Quarantine { max_ttl });
    fleet.sim.advance(60 * SECOND);
    let redlock = fleet.process();
    let job = redlock.once("job", 1, 15 * SECOND);
    let (_guard, mark) = fleet.sim.block_on(job.acquire()).unwrap().unwrap();
    node.crash_with_data_loss();
    node.restart();
    let elapsed = fleet.time(mark.set().map(|marked| drop(marked.unwrap_err())));
    assert!((15 * SECOND..16 * SECOND).contains(&elapsed), "{elapsed:?}");
    drop(fleet.acquire(redlock.lock("r")));
}
