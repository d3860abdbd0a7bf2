//! Verifies in the simulator that a contended semaphore stays highly utilized and starves no
//! process. Eight processes with eight tasks each share five permits.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{Moment, Redlock, RestartPolicy};
use redlock_testkit::{Network, SimCluster, SimRandom, SimRuntime};

use crate::harness::ShutDownOnDrop;

#[test]
#[ignore = "slow"]
fn utilization_stays_high_with_healthy_nodes() {
    assert_utilized_and_fair(|_, _| {});
}

#[test]
#[ignore = "slow"]
fn utilization_stays_high_while_nodes_hang_and_crash() {
    assert_utilized_and_fair(|sim, cluster| {
        for round in 0..60 {
            let start = sim.now().saturating_add(500 * MS * round);
            let node = |offset: usize| cluster.nodes()[(round as usize + offset) % 5].clone();
            let hanging = node(0);
            let crashed = node(2);
            // The nodes keep their data, and restart so often that most would always be paused.
            crashed.restart_policy(RestartPolicy::Trust);
            sim.at(start, move || {
                hanging.hang();
                crashed.crash();
            });
            let hanging = node(0);
            let crashed = node(2);
            sim.at(start.saturating_add(300 * MS), move || {
                hanging.resume();
                crashed.restart();
            });
        }
    });
}

fn assert_utilized_and_fair(faults: fn(&SimRuntime, &SimCluster)) {
    for (seed, hold) in [(0, 100 * MS), (1, 300 * MS)] {
        let Usage {
            all_in_use,
            max_wait,
            ..
        } = run(seed, hold, faults);
        let percent = all_in_use.div_duration_f64(DURATION) * 100.0;
        println!(
            "seed {seed}, {hold:?} holds: fully utilized {percent:.1}% of the time, max wait {max_wait:.1?}"
        );
        assert!(percent >= 90.0 && max_wait <= Duration::from_secs(5));
    }
}

fn run(seed: u64, hold: Duration, faults: fn(&SimRuntime, &SimCluster)) -> Usage {
    let sim = SimRuntime::new(seed);
    let _shut_down = ShutDownOnDrop(sim.clone());
    let cluster = SimCluster::new(&sim, 5);
    let min_latency = MS / 10;
    let max_latency = MS * 3 / 10;
    cluster.network(Network {
        min_latency,
        max_latency,
        ..Network::default()
    });
    faults(&sim, &cluster);
    let usage = Arc::new(Mutex::new(Usage {
        changed_at: sim.now(),
        ..Usage::default()
    }));
    for process in 0..PROCESSES {
        let random = Arc::new(SimRandom::new(sim.random().next_u64()));
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .runtime(sim.to_runtime());
        let semaphore = redlock.random(random).build().unwrap().semaphore("s", 5);
        for _ in 0..8 {
            let clock = sim.clone();
            let semaphore = semaphore.clone();
            let usage = Arc::clone(&usage);
            let task = async move {
                loop {
                    let permit = semaphore.acquire().await.unwrap();
                    usage.lock().unwrap().advance_to(clock.now()).held[process] += 1;
                    clock
                        .sleep(clock.random().between(hold / 2, hold * 3 / 2))
                        .await;
                    usage.lock().unwrap().advance_to(clock.now()).held[process] -= 1;
                    permit.release().await;
                }
            };
            sim.spawn(task).unwrap();
        }
    }
    sim.advance(DURATION);
    *usage.lock().unwrap().advance_to(sim.now())
}

#[derive(Clone, Copy, Default)]
struct Usage {
    changed_at: Moment,
    /// How many permits each process holds.
    held: [u32; PROCESSES],
    /// How long each process has gone without a permit.
    waits: [Duration; PROCESSES],
    all_in_use: Duration,
    max_wait: Duration,
}

impl Usage {
    /// Accounts for the time elapsed since the last change.
    fn advance_to(&mut self, now: Moment) -> &mut Self {
        let elapsed = now.duration_since(std::mem::replace(&mut self.changed_at, now));
        if self.held.iter().sum::<u32>() == 5 {
            self.all_in_use += elapsed;
        }
        for (held, wait) in self.held.iter().zip(&mut self.waits) {
            *wait = if *held == 0 {
                *wait + elapsed
            } else {
                Duration::ZERO
            };
            self.max_wait = self.max_wait.max(*wait);
        }
        self
    }
}

const PROCESSES: usize = 8;
const DURATION: Duration = Duration::from_secs(30);
const MS: Duration = Duration::from_millis(1);
