//! A contested lock is often granted by only two of three nodes. It must survive the failure of any
//! one node.

use std::time::Duration;

use redlock_core::{Guard, Lock, LossReason};
use redlock_testkit::MemoryNode;

use crate::harness::{Checks, Fleet, Kind, Log, MS, Recorder, SECOND, Scenario, seed_count};

#[test]
#[ignore = "slow"]
fn a_contested_lock_survives_the_failure_of_one_node() {
    for contest in [Contest::AfterCrash, Contest::Busy] {
        for failure in [Failure::Crash, Failure::Hang] {
            let scenario = Scenario {
                workload: |recorder, failure| run(recorder, contest, failure),
                faults: failure,
                checks: Checks::All,
            };
            scenario.run(seed_count(80, 750));
        }
    }
}

#[test]
fn a_reset_ends_a_lock_while_one_node_is_down() {
    // The reset arrives at any point of an extension, or of the restore that follows it.
    for micros in (0..8_000).step_by(50) {
        let fleet = Fleet::with_seed(micros, 3, MS);
        let guard = fleet.acquire(fleet.process().lock("r"));
        let loss = guard.loss_signal();
        let sim = fleet.sim.clone();
        fleet.nodes()[0].crash();
        fleet.spawn(async move {
            while guard.is_valid() {
                drop(guard.extend(10 * SECOND).await);
                sim.sleep(MS).await;
            }
        });
        let links = fleet.cluster.links();
        links[1].extra_latency(2 * MS);
        let operator = fleet.builder_on(links).build().unwrap();
        fleet.sim.advance(Duration::from_micros(micros));
        let _reset = fleet.sim.block_on(operator.reset("r")).unwrap();
        fleet.sim.advance(SECOND);
        assert!(
            !loss.is_valid(),
            "{micros} µs: the lock has survived the reset"
        );
        assert_eq!(
            fleet.sim.block_on(loss.lost()),
            Some(LossReason::QuorumLost)
        );
    }
}

#[derive(Clone, Copy, Debug)]
enum Contest {
    /// All candidates try at once, because the key of a crashed holder has expired.
    AfterCrash,
    /// The candidates take turns, and one node is further away.
    Busy,
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    Crash,
    Hang,
}

/// Lets one node fail at once or a second after the grant, while the other candidates keep waiting.
fn run(recorder: &Recorder, contest: Contest, failure: Failure) {
    let seed = recorder.seed();
    let candidates = [3, 8, 3, 8, 32][(seed % 5) as usize];
    let fleet = Fleet::on(recorder.sim(), 3, [MS, 10 * MS][(seed / 4 % 2) as usize]);
    let (distance, keep_from) = match contest {
        Contest::AfterCrash => {
            let _lease = fleet
                .acquire(fleet.process().lock("r").ttl(SECOND))
                .into_lease();
            (Duration::ZERO, Duration::ZERO)
        }
        Contest::Busy => (2 * MS, fleet.sim.random().between(100 * MS, 300 * MS)),
    };
    // With the long TTL, the waiters notice the failure before the first regular renewal.
    let ttl = [10 * SECOND, 30 * SECOND][(seed % 2) as usize];
    let holders = Log::default();
    for _ in 0..candidates {
        let links = fleet.cluster.links();
        links[2].extra_latency(distance);
        let lock = fleet.builder_on(links).ttl(ttl).build().unwrap().lock("r");
        compete(&fleet, lock, keep_from, holders.clone());
    }
    while holders.len() == 0 {
        fleet.sim.advance(10 * MS);
    }
    fleet
        .sim
        .advance([Duration::ZERO, SECOND][(seed / 2 % 2) as usize]);
    let node: &MemoryNode = &fleet.nodes()[(seed % 3) as usize];
    match failure {
        Failure::Crash => node.crash(),
        Failure::Hang => node.hang(),
    }
    fleet.sim.advance(ttl + 2 * SECOND);
    if !holders.take().iter().all(Guard::is_valid) {
        recorder.fail(
            Kind::LockLost,
            format!("the lock was lost: {candidates} candidates, {contest:?}, {failure:?}"),
        );
    }
}

/// Takes turns with the others. The first holder after the time `keep_from` keeps the lock.
fn compete(fleet: &Fleet, lock: Lock, keep_from: Duration, holders: Log<Guard>) {
    let sim = fleet.sim.clone();
    let keep_from = sim.now().saturating_add(keep_from);
    fleet.spawn(async move {
        while let Ok(guard) = lock.clone().await {
            if sim.now() >= keep_from {
                return holders.add(guard);
            }
            sim.sleep(2 * MS).await;
        }
    });
}
