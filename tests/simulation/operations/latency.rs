use std::time::Duration;

use redlock_core::Redlock;
use redlock_testkit::{Network, SimCluster};

use crate::harness::{index, scripted};

#[test]
fn a_hung_minority_costs_no_time() {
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
        // Messages that would arrive at the same time are a nanosecond apart.
        let round_trip = Network::default().max_latency * 2 + Duration::from_nanos(10);
        let expect_round_trip = |what: &str, start| {
            let took = sim.now().duration_since(start);
            assert!(took <= round_trip, "{what} took {took:?}");
        };
        sim.block_on(async {
            let start = sim.now();
            let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
            expect_round_trip("acquiring", start);
            let start = sim.now();
            guard.extend(Duration::from_secs(20)).await.unwrap();
            expect_round_trip("extending", start);
            let start = sim.now();
            assert!(guard.release().await.is_released());
            expect_round_trip("releasing", start);
            let start = sim.now();
            redlock.lock("r").run(async |_| ()).await.unwrap();
            assert!(sim.now().duration_since(start) <= round_trip * 2);
        });
    });
    scenario.run(300);
}
