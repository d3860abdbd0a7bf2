//! Verifies that transfers between random accounts recover from a stall on a simulated node of
//! limited capacity, while calls keep arriving at a fixed rate.

use std::time::Duration;

use redlock_core::Redlock;

use crate::harness::{Fleet, Log, MS, SECOND, index};

#[test]
#[ignore = "slow"]
fn lock_all_recovers_from_stall() {
    for name in ["notified", "polling"] {
        let fleet = Fleet::new(1, MS / 10);
        fleet.cluster.service_time(SERVICE_TIME);
        let processes = [(); 4].map(|()| match name {
            "notified" => fleet.process(),
            _ => fleet.polling().build().unwrap(),
        });
        let grants = Log::default();
        let run_for = |seconds: u32| {
            grants.take();
            for _ in 0..seconds * RATE {
                let redlock = &processes[index(fleet.sim.random(), processes.len())];
                spawn_transfer(&fleet, redlock, &grants);
                fleet.sim.advance(SECOND / RATE);
            }
            u32::try_from(grants.len()).unwrap() / seconds
        };

        let before = run_for(2);
        fleet.nodes()[0].hang();
        run_for(2);
        fleet.nodes()[0].resume();
        run_for(7);
        let after = run_for(3);
        let summary = format!("{name}: {before} grants/s before the stall, {after} after");
        println!("{summary}");
        assert!(before * 100 >= RATE * 95, "overloaded already: {summary}");
        assert!(after * 100 >= RATE * 95, "throughput collapsed: {summary}");
    }
}

/// Locks two of a hundred accounts for about 5 ms.
fn spawn_transfer(fleet: &Fleet, redlock: &Redlock, grants: &Log<()>) {
    let sim = fleet.sim.clone();
    let grants = grants.clone();
    let accounts = [(); 2].map(|()| sim.random().below(100).to_string());
    let lock = redlock.lock_all(accounts).timeout(5 * SECOND);
    fleet.spawn(async move {
        if let Ok(_guard) = lock.await {
            grants.add(());
            sim.sleep(sim.random().between(2 * MS, 8 * MS)).await;
        }
    });
}

/// Calls per second, across all processes.
const RATE: u32 = 500;

/// Without contention, the calls use 20% of the node's capacity.
const SERVICE_TIME: Duration = Duration::from_micros(200);
