//! Verifies in the simulator that a lock held by a bare quorum survives any single node failure,
//! but not a reset. Under contention, a lock is often granted by only two of three nodes.

use std::time::Duration;

use redlock_core::{Guard, Lock, LossReason};
use redlock_testkit::MemoryNode;

use crate::harness::{Checks, Fleet, Kind, Log, MS, Recorder, SECOND, Scenario, seed_count};

#[test]
#[ignore = "slow"]
fn contended_lock_survives_single_node_failure() {
    for contention in [Contention::AfterCrash, Contention::Continuous] {
        for failure in [Failure::Crash, Failure::Hang] {
            let scenario = Scenario {
                workload: |recorder, failure| run(recorder, contention, failure),
                faults: failure,
                checks: Checks::All,
            };
            scenario.run(seed_count(80, 750));
        }
    }
}

#[test]
fn reset_revokes_lock_with_one_node_down() {
    // Sweep the reset's arrival time across an extension and the key restoration that follows it.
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
        assert!(!loss.is_valid(), "{micros} µs: the lock survived the reset");
        assert_eq!(
            fleet.sim.block_on(loss.lost()),
            Some(LossReason::QuorumLost)
        );
    }
}

#[derive(Clone, Copy, Debug)]
enum Contention {
    /// All candidates race for the lock when a crashed holder's key expires.
    AfterCrash,
    /// The lock changes hands continuously, and one node has higher latency.
    Continuous,
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    Crash,
    Hang,
}

/// Fails one node, either immediately or a second after the lock is granted, while the other
/// candidates keep waiting.
fn run(recorder: &Recorder, contention: Contention, failure: Failure) {
    let seed = recorder.seed();
    let candidates = [3, 8, 3, 8, 32][(seed % 5) as usize];
    let fleet = Fleet::on(recorder.sim(), 3, [MS, 10 * MS][(seed / 4 % 2) as usize]);
    let (extra_latency, keep_from) = match contention {
        Contention::AfterCrash => {
            let _lease = fleet
                .acquire(fleet.process().lock("r").ttl(SECOND))
                .into_lease();
            (Duration::ZERO, Duration::ZERO)
        }
        Contention::Continuous => (2 * MS, fleet.sim.random().between(100 * MS, 300 * MS)),
    };
    // With the long TTL, the waiters notice the failure before the first regular renewal.
    let ttl = [10 * SECOND, 30 * SECOND][(seed % 2) as usize];
    let holders = Log::default();
    for _ in 0..candidates {
        let links = fleet.cluster.links();
        links[2].extra_latency(extra_latency);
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
            format!("the lock was lost: {candidates} candidates, {contention:?}, {failure:?}"),
        );
    }
}

/// Spawns a task that repeatedly acquires and releases the lock. The first task to acquire it after
/// `keep_from` keeps it.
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
