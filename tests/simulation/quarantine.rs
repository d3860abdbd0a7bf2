//! Verifies that quarantine preserves mutual exclusion when simulated nodes restart with data loss.

use std::{sync::Arc, time::Duration};

use futures::{channel::oneshot, future::join_all};
use redlock_core::{Guard, Redlock, RestartPolicy, Retry, Ttl};
use redlock_testkit::{Network, SimClient, SimCluster, SimRandom, SimRuntime};

use crate::harness::{Checks, Kind, MS, Recorder, Scenario, index, seed_count};

#[test]
#[ignore = "slow"]
fn quarantine_preserves_mutual_exclusion_after_data_loss() {
    let scenario = Scenario {
        workload: run,
        faults: |max_ttl| RestartPolicy::Quarantine { max_ttl },
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(100, 500));
    assert!(totals.count("acquired") >= 10 * totals.seeds);
}

#[test]
#[ignore = "slow"]
fn data_loss_breaks_mutual_exclusion_without_quarantine() {
    let scenario = Scenario {
        workload: run,
        faults: |_| RestartPolicy::Trust,
        checks: Checks::Except(Kind::TooManyHolders),
    };
    let totals = scenario.run(seed_count(100, 500));
    if totals.seeds >= 100 {
        assert!(totals.violating_seeds >= totals.seeds / 20);
    }
}

/// Runs clients that hold, extend and renew a lock while nodes restart with data loss. No other
/// safety assumption is broken.
fn run(recorder: &Recorder, policy: fn(Ttl) -> RestartPolicy) {
    let sim = recorder.sim().clone();
    let random = sim.random();
    let ttl = random.between(MS * 50, MS * 500);
    let cluster = SimCluster::new(&sim, [3, 5][index(random, 2)]);
    cluster.network(Network {
        max_latency: ttl / 20,
        drop_reply: 0.02,
        ..Network::default()
    });
    for node in cluster.nodes() {
        node.restart_policy(policy(Ttl::new(ttl).expect("TTL should be valid")));
        node.set_clock_rate(0.996 + random.between(Duration::ZERO, MS * 8).as_secs_f64());
    }
    recorder.allow_data_loss();
    let horizon = MS * 8000;
    for _ in 0..2 + random.below(5) {
        let start = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, horizon));
        let end = start.saturating_add(random.between(Duration::ZERO, ttl / 10));
        let all = random.chance(0.3);
        let first = index(random, cluster.nodes().len());
        let nodes = if all {
            cluster.nodes()
        } else {
            &cluster.nodes()[first..=first]
        };
        for node in nodes {
            let (node, crashed) = (node.clone(), node.clone());
            sim.at(start, move || node.crash_with_data_loss());
            sim.at(end, move || crashed.restart());
        }
    }
    let end = sim.now().saturating_add(horizon);
    let mut tasks = Vec::new();
    for number in 0..3 {
        let client = sim.client();
        let recorder = recorder.clone();
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .ttl(ttl)
            .node_timeout(ttl / 4)
            .retry(Retry::fixed(ttl / 4).unlimited())
            .random(Arc::new(SimRandom::new(random.next_u64())))
            .runtime(client.to_runtime())
            .build()
            .expect("settings should be valid");
        let (done, finished) = oneshot::channel::<()>();
        let sim = sim.clone();
        let worker = client.clone();
        let work = async move {
            while sim.now() < end {
                let lock = redlock.lock("r");
                let Ok(guard) = lock.timeout(ttl * 4).await else {
                    continue;
                };
                hold(&sim, &worker, number, guard, &recorder).await;
                worker
                    .sleep(sim.random().between(Duration::ZERO, ttl / 2))
                    .await;
            }
            recorder.exited(number);
            drop(done);
        };
        client.spawn(work).expect("simulation should be running");
        tasks.push(finished);
    }
    sim.block_on(join_all(tasks));
}

async fn hold(
    sim: &SimRuntime,
    client: &SimClient,
    number: usize,
    guard: Guard,
    recorder: &Recorder,
) {
    if !guard.is_valid() {
        return;
    }
    recorder.saw("acquired");
    recorder.acquired(number, &guard);
    for _ in 0..sim.random().below(20) {
        client
            .sleep(
                sim.random()
                    .between(Duration::ZERO, guard.lease().ttl().get() / 5),
            )
            .await;
        if sim.random().chance(0.1) {
            // A failed extension either loses the lock or leaves its validity unchanged.
            let ttl = guard.lease().ttl().get();
            drop(guard.extend(ttl).await);
        }
        if !guard.is_valid() {
            return;
        }
    }
    drop(guard.release().await);
}
