//! Verifies that semaphore waiters don't mistake a simulated node's repeated stalls for one long
//! outage.

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
#[ignore = "slow"]
fn waiters_survive_repeated_stalls() {
    for (processes, stall) in [(1, SECOND), (3, SECOND), (1, 3 * SECOND), (3, 4 * SECOND)] {
        let fleet = Fleet::new(1, MS);
        let semaphores: Vec<_> = (0..processes)
            .map(|_| fleet.process().semaphore("s", 3))
            .collect();
        let results = Log::default();
        for semaphore in semaphores.into_iter().cycle().take(600) {
            let sim = fleet.sim.clone();
            let results = results.clone();
            fleet.spawn(async move {
                let permit = semaphore.acquire().await;
                sim.sleep(sim.random().between(500 * MS, 1_500 * MS)).await;
                results.add(permit.map(drop));
            });
        }
        for _ in 0..50 {
            fleet.sim.advance(10 * SECOND - stall);
            fleet.nodes()[0].hang();
            fleet.sim.advance(stall);
            fleet.nodes()[0].resume();
        }
        let served = results.take().into_iter().flatten().count();
        assert_eq!(served, 600, "{processes} processes, stalls of {stall:?}");
    }
}
