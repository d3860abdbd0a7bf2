//! Verifies in the simulator that an unresponsive minority doesn't slow down lock operations.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_testkit::{Network, SimCluster};

use crate::harness::{index, scripted};

#[test]
fn unresponsive_minority_adds_no_latency() {
    let scenario = scripted(|recorder| {
        let sim = recorder.sim().clone();
        let cluster = SimCluster::new(&sim, 5);
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .ttl(Duration::from_secs(10))
            .node_timeout(Duration::from_secs(2))
            .runtime(sim.client().to_runtime())
            .build()
            .unwrap();
        for _ in 0..2 {
            cluster.nodes()[index(sim.random(), 5)].hang();
        }
        // The simulator spaces simultaneous messages a nanosecond apart.
        let round_trip = Network::default().max_latency * 2 + Duration::from_nanos(10);
        let assert_one_round_trip = |operation: &str, start| {
            let elapsed = sim.now().duration_since(start);
            assert!(elapsed <= round_trip, "{operation} took {elapsed:?}");
        };
        sim.block_on(async {
            let start = sim.now();
            let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
            assert_one_round_trip("acquiring", start);
            let start = sim.now();
            guard.extend(Duration::from_secs(20)).await.unwrap();
            assert_one_round_trip("extending", start);
            let start = sim.now();
            assert!(guard.release().await.is_released());
            assert_one_round_trip("releasing", start);
            let start = sim.now();
            redlock.lock("r").run(async |_| ()).await.unwrap();
            assert!(sim.now().duration_since(start) <= round_trip * 2);
        });
    });
    scenario.run(300);
}
