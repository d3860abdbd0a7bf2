use std::{sync::Arc, time::Duration};

use futures::{channel::oneshot, future::join_all};
use redlock_core::{Guard, Redlock, RestartPolicy, Retry, Ttl};
use redlock_testkit::{History, Network, SimClient, SimCluster, SimRandom, SimRuntime};

use crate::fencing::{MS, index, protected_resource::named};

#[derive(Debug, Default)]
pub(crate) struct RestartOutcome {
    /// The first overlap of two holds.
    pub(crate) overlap: Option<String>,
    pub(crate) holds: usize,
}

/// Clients hold, extend and renew a lock, while its nodes restart without their data. All other
/// assumptions of the lock hold.
pub(crate) fn run(seed: u64, policy: fn(Ttl) -> RestartPolicy) -> RestartOutcome {
    let sim = SimRuntime::new(seed);
    let random = sim.random();
    let ttl = random.between(MS * 50, MS * 500);
    let cluster = SimCluster::new(&sim, [3, 5][index(random, 2)]);
    cluster.network(Network {
        longest_latency: ttl / 20,
        lose_reply: 0.02,
        ..Network::default()
    });
    for node in cluster.nodes() {
        node.restart_policy(policy(Ttl::new(ttl).expect("it is valid")));
        node.clock_rate(0.996 + random.between(Duration::ZERO, MS * 8).as_secs_f64());
    }
    let horizon = MS * 8000;
    for _ in 0..2 + random.below(5) {
        let start = sim.now().after(random.between(Duration::ZERO, horizon));
        let end = start.after(random.between(Duration::ZERO, ttl / 10));
        let all = random.chance(0.3);
        let first = index(random, cluster.nodes().len() as u64);
        let nodes = if all {
            cluster.nodes()
        } else {
            &cluster.nodes()[first..=first]
        };
        for node in nodes {
            let (node, crashed) = (node.clone(), node.clone());
            sim.at(start, move || node.crash_and_forget());
            sim.at(end, move || crashed.restart());
        }
    }
    let history = History::new(sim.shared());
    let end = sim.now().after(horizon);
    let mut ends = Vec::new();
    for number in 0..3 {
        let client = sim.client();
        let history = history.clone();
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .ttl(ttl)
            .node_timeout(ttl / 4)
            .retry(Retry::fixed(ttl / 4).unlimited())
            .random(Arc::new(SimRandom::new(random.number())))
            .runtime(client.shared())
            .build()
            .expect("the settings are valid");
        let (done, ended) = oneshot::channel::<()>();
        let sim = sim.clone();
        let worker = client.clone();
        let work = async move {
            while sim.now() < end {
                let lock = redlock.lock("r");
                let Ok(guard) = lock.timeout(ttl * 4).await else {
                    continue;
                };
                hold(&sim, &worker, number, guard, &history).await;
                worker
                    .sleep(sim.random().between(Duration::ZERO, ttl / 2))
                    .await;
            }
            drop(done);
        };
        client.spawn(work).expect("the simulation runs");
        ends.push(ended);
    }
    sim.block_on(join_all(ends));
    let overlap = history.check().first().map(ToString::to_string);
    let holds = history.holds();
    sim.shut_down();
    RestartOutcome { overlap, holds }
}

async fn hold(
    sim: &SimRuntime,
    client: &SimClient,
    number: usize,
    mut guard: Guard,
    history: &History,
) {
    let record = history.begin(format!("client {number}"), &named("r"), || guard.is_valid());
    let Some(record) = record else { return };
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
        if !record.confirm(|| guard.is_valid()) {
            return;
        }
    }
    drop(guard.release().await);
}
