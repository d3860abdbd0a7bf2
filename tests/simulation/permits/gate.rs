//! Verifies in the simulator how semaphore and reader-writer lock waiters queue at the gate, the
//! lock that a process holds while it waits for permits. Covers ordering, throughput, abandoned
//! waits, network faults, retries and error messages, as well as marking a job done twice.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{Drift, Error, Guard, Redlock, Retry};
use redlock_testkit::SimLink;

use crate::harness::{Fleet, Log, MS, SECOND, scripted};

type Call = fn(&Redlock) -> BoxFuture<'static, Result<Vec<Guard>, Error>>;

const ONE: Call = |redlock| permits(redlock, 1);
const EIGHT: Call = |redlock| permits(redlock, 8);
const READ: Call = |redlock| {
    let lock = redlock.rw_lock("r");
    async move { Ok(vec![lock.read().await?]) }.boxed()
};
const WRITE: Call = |redlock| {
    let lock = redlock.rw_lock("r");
    async move { Ok(vec![lock.write().await?]) }.boxed()
};

/// A waiter freezes while holding the gate. The gate has its own short TTL, so the next waiter gets
/// through quickly despite the client's long TTL and safety margins.
#[test]
fn crashed_waiter_delays_others_by_at_most_two_seconds() {
    for (holder, waiter) in [(EIGHT, ONE), (READ, WRITE), (WRITE, READ)] {
        for waited in [20 * MS, 5 * SECOND] {
            let fleet = Fleet::new(3, MS);
            let builder = || {
                fleet
                    .builder(Duration::ZERO)
                    .ttl(120 * SECOND)
                    .grace(30 * SECOND)
                    .drift(Drift::new(0.01, 2 * SECOND).unwrap())
                    .node_timeout(3 * SECOND)
            };
            let redlock = builder().build().unwrap();
            let guards = fleet.sim.block_on(holder(&redlock)).unwrap();
            let client = fleet.sim.client();
            let crashing = builder().runtime(client.to_runtime()).build().unwrap();
            client.spawn(waiter(&crashing).map(drop)).unwrap();
            fleet.sim.advance(waited);
            client.freeze(3600 * SECOND);
            drop(guards);
            let elapsed = fleet.time(waiter(&redlock).map(|guards| drop(guards.unwrap())));
            assert!(elapsed < 2 * SECOND, "{elapsed:?}");
        }
    }
}

/// One process keeps making overlapping requests that can only time out. Another process, whose
/// request can be met, waits little more than one timeout.
#[test]
fn successive_timeouts_do_not_monopolize_gate() {
    for (small, large) in [(READ, WRITE), (ONE, EIGHT)] {
        let fleet = Fleet::new(3, MS);
        let _held = fleet.sim.block_on(small(&fleet.process())).unwrap();
        let with_timeout = fleet
            .builder(Duration::ZERO)
            .timeout(SECOND)
            .build()
            .unwrap();
        let sim = fleet.sim.clone();
        fleet.spawn(async move {
            loop {
                sim.spawn(large(&with_timeout).map(drop)).unwrap();
                sim.sleep(500 * MS).await;
            }
        });
        let redlock = fleet.process();
        for _ in 0..5 {
            fleet.sim.advance(100 * MS);
            let elapsed = fleet.time(small(&redlock).map(|guards| drop(guards.unwrap())));
            assert!(elapsed < 1300 * MS, "{elapsed:?}");
        }
    }
}

/// Two callers in one process queue ahead of a second process. When the first caller is dropped,
/// the one behind it keeps its place.
#[test]
fn waiter_keeps_its_place_when_the_one_ahead_is_cancelled() {
    for (small, large) in [(READ, WRITE), (ONE, EIGHT)] {
        let fleet = Fleet::new(3, MS);
        let _held = fleet.sim.block_on(small(&fleet.process())).unwrap();
        let redlock = fleet.process();
        let mut first = large(&redlock);
        let mut second = small(&redlock);
        fleet.poll_for(50 * MS, &mut first);
        fleet.poll_for(50 * MS, &mut second);
        fleet.spawn(large(&fleet.process()).map(drop));
        fleet.poll_for(50 * MS, &mut second);
        drop(first);
        let elapsed = fleet.time(second.map(|guards| drop(guards.unwrap())));
        assert!(elapsed < 50 * MS, "{elapsed:?}");
    }
}

/// 128 tasks in four processes compete for 64 permits, holding each for 100 ms.
#[test]
#[ignore = "slow"]
fn four_clients_keep_64_permits_in_use() {
    let fleet = Fleet::new(1, MS / 10);
    let waits = Log::default();
    for _ in 0..4 {
        let semaphore = fleet.process().semaphore("s", 64);
        for _ in 0..32 {
            let semaphore = semaphore.clone();
            let sim = fleet.sim.clone();
            let waits = waits.clone();
            fleet.spawn(async move {
                loop {
                    let start = sim.now();
                    let _permit = semaphore.acquire().await.unwrap();
                    waits.add(sim.now().duration_since(start));
                    sim.sleep(100 * MS).await;
                }
            });
        }
    }
    fleet.sim.advance(3 * SECOND);
    let waits = waits.take();
    let max_wait = *waits.iter().max().unwrap();
    // 64 permits held for 100 ms each allow 640 acquisitions per second. Require an average of 600
    // over the three seconds.
    assert!(
        waits.len() >= 3 * 600 && max_wait < 500 * MS,
        "{} permits acquired, longest wait {max_wait:?}",
        waits.len()
    );
}

/// 1,000 tasks in one process take turns with 64 permits. Each permit must carry the owner label
/// that its task asked for.
#[test]
fn many_tasks_share_permits_promptly() {
    for has_labels in [false, true] {
        let fleet = Fleet::new(3, MS);
        let redlock = fleet.process();
        let done = Log::default();
        for task in 0..1000 {
            let label = if has_labels { task } else { 0 };
            let semaphore = redlock
                .semaphore("s", 64)
                .configure_lock(|lock| lock.owner(label.to_string()));
            let sim = fleet.sim.clone();
            let done = done.clone();
            fleet.spawn(async move {
                let permit = semaphore.acquire().await.unwrap();
                assert_eq!(permit.token().owner(), Some(&*label.to_string()));
                sim.sleep(10 * MS).await;
                done.add(());
            });
        }
        fleet.sim.advance(SECOND / 2);
        assert_eq!(done.len(), 1000);
    }
}

/// Two tasks ask for the only free permit in quick succession. The first to ask gets it first.
#[test]
fn last_free_permit_is_granted_in_fifo_order() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let fleet = Fleet::on(recorder.sim(), 3, MS);
        let _held = fleet
            .sim
            .block_on(fleet.process().semaphore("s", 2).acquire())
            .unwrap();
        fleet.sim.advance(5 * MS);
        let redlock = fleet.process();
        let order = Log::default();
        for task in 0..2 {
            // On even seeds, both tasks have the owner label "0", so a permit acquired for one can
            // go to the other. On odd seeds, the labels differ, which rules that out.
            let label = (task * (seed % 2)).to_string();
            let semaphore = redlock
                .semaphore("s", 2)
                .configure_lock(|lock| lock.owner(label));
            let order = order.clone();
            fleet.spawn(async move {
                let _permit = semaphore.acquire().await.unwrap();
                order.add(task);
            });
            fleet.sim.advance(MS / 5);
        }
        fleet.sim.advance(100 * MS);
        assert_eq!(order.take(), [0, 1], "seed {seed}");
    });
    scenario.run(200);
}

/// Processes pile up at the gate while all permits are held. After the release, the queue must
/// drain even though requests keep arriving.
#[test]
#[ignore = "slow"]
fn gate_convoy_clears_when_most_permits_are_free() {
    for (latency, processes, interval) in [(60 * MS, 12, SECOND), (5 * MS, 24, 200 * MS)] {
        let fleet = Fleet::new(3, latency);
        let all = fleet.sim.block_on(EIGHT(&fleet.process())).unwrap();
        let waits = Log::default();
        for _ in 0..processes {
            let redlock = fleet
                .builder(Duration::ZERO)
                .timeout(2 * SECOND)
                .build()
                .unwrap();
            let sim = fleet.sim.clone();
            let waits = waits.clone();
            fleet.spawn(async move {
                loop {
                    let start = sim.now();
                    drop(ONE(&redlock).await);
                    waits.add(sim.now().duration_since(start));
                    sim.sleep(interval).await;
                }
            });
            fleet.sim.advance(interval / processes);
        }
        drop(all);
        fleet.sim.advance(10 * SECOND);
        // Discard the waits recorded while the queue was draining.
        waits.take();
        fleet.sim.advance(5 * SECOND);
        let mut waits = waits.take();
        waits.sort();
        let median = waits[waits.len() / 2];
        // `latency` is one-way, so the bound is four and a half round trips.
        assert!(
            median < latency * 9,
            "median wait of {median:?} at {latency:?} latency"
        );
    }
}

/// A waiter stops being polled, and a later caller takes the permits. When polled again, the waiter
/// must wait for valid permits.
#[test]
fn unpolled_future_does_not_return_expired_permits() {
    let fleet = Fleet::new(3, MS);
    let held = fleet.sim.block_on(EIGHT(&fleet.process())).unwrap();
    let redlock = fleet.process();
    let mut parked = EIGHT(&redlock);
    fleet.poll_for(50 * MS, &mut parked);
    drop(held);
    let second = fleet.sim.block_on(EIGHT(&redlock)).unwrap();
    fleet.poll_for(SECOND, &mut parked);
    drop(second);
    let guards = fleet.sim.block_on(parked).unwrap();
    assert!(guards.iter().all(Guard::is_valid));
}

/// A waiter is cut off from every node ten times, for two seconds each. `poll_for` panics if it
/// gives up.
#[test]
fn waiter_survives_repeated_short_partitions() {
    let fleet = Fleet::new(3, MS);
    let _held = fleet.sim.block_on(EIGHT(&fleet.process())).unwrap();
    let links = fleet.cluster.links();
    let mut waiter = ONE(&fleet.builder_on(links.clone()).build().unwrap());
    for _ in 0..10 {
        // An uneven interval shifts each partition relative to the waiter's periodic requests.
        fleet.poll_for(5137 * MS, &mut waiter);
        links.iter().for_each(SimLink::partition);
        fleet.poll_for(2 * SECOND, &mut waiter);
        links.iter().for_each(SimLink::heal);
    }
}

/// With every node down, one caller's rapid retries must not use up another caller's attempts.
#[test]
fn each_caller_follows_its_own_retry_policy() {
    let fleet = Fleet::new(3, MS);
    fleet.nodes().iter().for_each(|node| node.crash());
    let redlock = fleet.process();
    let with_retry = |retry| {
        redlock
            .semaphore("s", 8)
            .configure_lock(|lock| lock.retry(retry))
    };
    let fast_retry = with_retry(Retry::fixed(10 * MS).unlimited());
    fleet.spawn(async move { drop(fast_retry.acquire().await) });
    fleet.sim.advance(MS);
    let slow_retry = with_retry(Retry::fixed(SECOND).jitter(0.0).unwrap());
    let elapsed = fleet.time(slow_retry.acquire().map(|result| drop(result.unwrap_err())));
    assert_eq!(
        elapsed.as_secs(),
        9,
        "expected ten attempts, one second apart"
    );
}

#[test]
fn short_gate_ttl_tolerates_high_latency() {
    let fleet = Fleet::new(3, 220 * MS);
    let redlock = fleet
        .builder(Duration::ZERO)
        .retry(Retry::none())
        .build()
        .unwrap();
    fleet.sim.block_on(WRITE(&redlock)).unwrap();
}

/// Timeout, outage and lost-lock errors name the caller's resource rather than an internal key,
/// which would contain `#`.
#[test]
fn errors_use_caller_supplied_resource_name() {
    for (call, name) in [(EIGHT, "s"), (WRITE, "r")] {
        let fleet = Fleet::new(3, MS);
        let redlock = fleet
            .builder(Duration::ZERO)
            .timeout(SECOND)
            .build()
            .unwrap();
        let guards = fleet.sim.block_on(call(&redlock)).unwrap();
        let timed_out = fleet.sim.block_on(call(&redlock)).unwrap_err();
        fleet.nodes().iter().for_each(|node| node.crash());
        let unavailable = fleet.sim.block_on(call(&fleet.process())).unwrap_err();
        fleet.sim.advance(10 * SECOND);
        let lost = fleet.sim.block_on(guards[0].extend(SECOND)).unwrap_err();
        assert!(
            matches!(unavailable, Error::Unavailable(_)),
            "{unavailable}"
        );
        for error in [timed_out, unavailable, lost].map(|error| error.to_string()) {
            assert!(
                error.contains(&format!(" {name:?}")) && !error.contains('#'),
                "{error}"
            );
        }
    }
}

#[test]
fn marking_job_done_again_returns_immediately() {
    let fleet = Fleet::new(3, MS);
    let job = fleet.process().once("report", 1, 60 * SECOND);
    let (_guard, mark) = fleet.sim.block_on(job.acquire()).unwrap().unwrap();
    for _ in 0..2 {
        let elapsed = fleet.time(mark.set().map(Result::unwrap));
        assert!(elapsed < 5 * MS, "{elapsed:?}");
    }
}

fn permits(redlock: &Redlock, wanted: usize) -> BoxFuture<'static, Result<Vec<Guard>, Error>> {
    let semaphore = redlock.semaphore("s", 8);
    async move { semaphore.acquire_many(wanted).await }.boxed()
}
