//! Clients that update a counter which only the lock protects, in a simulation. `History` checks
//! the result.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use redlock_core::{LockNode, Redlock, Resource};
use redlock_testkit::{
    Anomaly, History, MemoryNode, Network, Outcome, SimClient, SimCluster, SimRandom, SimRuntime,
    Update,
};

use crate::seed_count;

const CLIENTS: usize = 4;
const TTL: Duration = Duration::from_secs(2);

/// Acquires the lock, reads the counter, and writes the next number if the guard is still valid.
/// Repeats this.
async fn count(
    name: String,
    client: SimClient,
    redlock: Redlock,
    counter: Arc<AtomicU64>,
    history: History,
) {
    for _ in 0..5 {
        let Ok(guard) = redlock.lock("counter").timeout(TTL * 10).await else {
            continue;
        };
        let valid = || guard.is_valid();
        let Some(hold) = history.begin(&*name, guard.resource(), valid) else {
            continue;
        };
        let read = counter.load(Ordering::SeqCst);
        client.sleep(TTL / 20).await;
        if hold.confirm(valid) {
            counter.store(read + 1, Ordering::SeqCst);
            let resource = guard.resource().clone();
            history.update(Update::new(&*name, resource, read, Outcome::Done));
        }
        guard.release().await;
    }
}

/// Runs one seed. `fault` is called for each node in turn while the clients work.
fn run(seed: u64, fault: fn(&MemoryNode)) -> (Vec<Anomaly>, usize) {
    let sim = SimRuntime::new(seed);
    let cluster = SimCluster::new(&sim, 3);
    let unreliable = Network {
        lose_request: 0.02,
        lose_reply: 0.02,
        ..Network::default()
    };
    cluster.network(Network {
        connections: 2,
        ..unreliable
    });
    let history = History::new(sim.shared());
    let counter = Arc::new(AtomicU64::new(0));
    let redlocks: Vec<Redlock> = (0..CLIENTS)
        .map(|client| {
            let random = Arc::new(SimRandom::new(seed * 10 + client as u64));
            let builder = Redlock::builder()
                .nodes(cluster.links())
                .random(random)
                .ttl(TTL);
            builder.runtime(sim.client().shared()).build().unwrap()
        })
        .collect();
    for round in 0..200 {
        let node = cluster.nodes()[round % 3].clone();
        sim.at(sim.now().after(TTL / 20 * round as u32), move || {
            fault(&node)
        });
    }
    let clients = redlocks.iter().enumerate().map(|(index, redlock)| {
        let counter = Arc::clone(&counter);
        let history = history.clone();
        let client = sim.client();
        count(
            format!("client {index}"),
            client,
            redlock.clone(),
            counter,
            history,
        )
    });
    sim.block_on(async {
        join_all(clients).await;
        cluster.heal();
        join_all(redlocks.iter().map(Redlock::settled)).await;
        sim.sleep(TTL * 3).await;
        let nodes = cluster.nodes().iter().cloned();
        let nodes: Vec<Arc<dyn LockNode>> = nodes.map(|node| Arc::new(node) as _).collect();
        history
            .scan(&nodes, &[Resource::new("counter").unwrap()])
            .await;
    });
    (history.check(), history.holds())
}

#[test]
fn locks_are_exclusive_while_nodes_hang_and_resume() {
    let mut holds = 0;
    for seed in 0..seed_count(50, 200) {
        let (anomalies, count) = run(seed, |node| {
            if node.is_up() {
                node.hang()
            } else {
                node.resume()
            }
        });
        assert_eq!(anomalies, [], "seed {seed}");
        holds += count;
    }
    assert!(
        holds as u64 > 5 * seed_count(50, 200),
        "there were only {holds} holds"
    );
}

#[test]
fn nodes_that_lose_their_data_cause_overlaps_and_lost_updates() {
    let anomalies: Vec<Anomaly> = (0..seed_count(50, 100))
        .flat_map(|seed| {
            run(seed, |node| {
                node.crash_and_forget();
                node.restart();
            })
            .0
        })
        .collect();
    let overlap = |anomaly: &Anomaly| matches!(anomaly, Anomaly::Overlap { .. });
    let lost = |anomaly: &Anomaly| matches!(anomaly, Anomaly::LostUpdate { .. });
    assert!(anomalies.iter().any(overlap), "{anomalies:?}");
    assert!(anomalies.iter().any(lost), "{anomalies:?}");
}
