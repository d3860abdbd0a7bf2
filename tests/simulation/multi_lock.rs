//! Verifies mutual exclusion and deadlock freedom for `lock_all` with overlapping resource sets,
//! under simulated node and network faults.

use std::{sync::Arc, time::Duration};

use futures::{
    channel::oneshot,
    future::{Either, join_all, select},
};
use redlock_core::{Error, Guard, Moment, Redlock, Renewal, RestartPolicy, Retry};
use redlock_testkit::{MemoryNode, Network, SimClient, SimCluster, SimRandom, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use crate::harness::{Checks, Kind, Recorder, Scenario, index, seed_count};

/// A resource never has more than one holder, whether it's locked alone or as part of a set, and
/// tasks waiting for overlapping sets must not deadlock.
#[test]
fn overlapping_sets_are_exclusive_and_never_deadlock() {
    let scenario = Scenario {
        workload: run,
        faults: Persistence::On,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(1_000, 2_000))
        .assert_saw_all(&EXPECTED_EVENTS);
}

#[test]
#[ignore = "slow"]
fn data_loss_breaks_multi_lock_mutual_exclusion() {
    let scenario = Scenario {
        workload: run,
        faults: Persistence::Off,
        checks: Checks::Only(Kind::TooManyHolders),
    };
    scenario.assert_finds_violation(500);
}

/// Whether nodes keep their data across a crash. If they don't, mutual exclusion can be violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    On,
    Off,
}

impl Persistence {
    /// Turns off the head start for nodes that lose data, since it would hide the violations.
    pub(crate) fn configure(self, cluster: &SimCluster) {
        if self == Self::Off {
            for node in cluster.nodes() {
                node.restart_policy(RestartPolicy::Trust);
            }
        }
    }
}

pub(crate) fn run(recorder: &Recorder, persistence: Persistence) {
    let sim = recorder.sim().clone();
    let random = sim.random();
    let ttl = random.between(MS * 50, MS * 300);
    let cluster = SimCluster::new(&sim, [1, 3, 3, 3, 4, 5][index(random, 6)]);
    persistence.configure(&cluster);
    cluster.network(network(random, ttl));
    let clients: Vec<_> = (0..1 + index(random, 3)).map(|_| sim.client()).collect();
    let end = sim.now().saturating_add(ttl * 15);
    schedule_faults(&sim, &cluster, &clients, (ttl, end), persistence);
    let redlocks: Vec<_> = clients
        .iter()
        .map(|client| redlock(&cluster, client, random, ttl))
        .collect();
    let mut tasks = Vec::new();
    for (client, redlock) in clients.iter().zip(&redlocks) {
        for _ in 0..1 + index(random, 3) {
            let task = Task {
                sim: sim.clone(),
                client: client.clone(),
                redlock: redlock.clone(),
                recorder: recorder.clone(),
                number: tasks.len(),
                ttl,
            };
            tasks.push(task.start(end));
        }
    }
    sim.block_on(join_all(tasks));
    let flushes = redlocks.iter().map(|redlock| redlock.flush(FLUSH_TIMEOUT));
    assert!(!sim.block_on(join_all(flushes)).contains(&false));
    let leftover: usize = cluster.nodes().iter().map(|node| node.keys().len()).sum();
    // After losing its data, a node can reply "not held" to a release before a delayed acquire sets
    // the key.
    if leftover > 0 && persistence == Persistence::On {
        recorder.fail(Kind::Leftover, format!("{leftover} keys were left behind"));
    }
}

fn redlock(cluster: &SimCluster, client: &SimClient, random: &SimRandom, ttl: Duration) -> Redlock {
    Redlock::builder()
        .nodes(cluster.links())
        .ttl(ttl)
        .node_timeout(ttl / 4)
        .retry(Retry::fixed(ttl / 10).unlimited())
        .renewal(if random.chance(0.5) {
            Renewal::default()
        } else {
            Renewal::off()
        })
        .random(Arc::new(SimRandom::new(random.next_u64())))
        .runtime(client.to_runtime())
        .build()
        .expect("settings should be valid")
}

struct Task {
    sim: SimRuntime,
    client: SimClient,
    redlock: Redlock,
    recorder: Recorder,
    number: usize,
    ttl: Duration,
}

impl Task {
    /// Spawns a task that acquires locks until `end`, then once more after the faults have healed.
    fn start(self, end: Moment) -> oneshot::Receiver<()> {
        let (done, finished) = oneshot::channel();
        let client = self.client.clone();
        let work = async move {
            while self.sim.now() < end {
                self.round().await;
            }
            self.client.sleep(self.ttl * 2).await;
            self.last_round().await;
            let _ = done.send(());
        };
        client.spawn(work).expect("simulation should be running");
        finished
    }

    fn random(&self) -> &SimRandom {
        self.sim.random()
    }

    /// Returns one to three resource names in random order, possibly with duplicates.
    fn names(&self) -> Vec<&'static str> {
        let count = 1 + index(self.random(), 3);
        (0..count)
            .map(|_| NAMES[index(self.random(), NAMES.len())])
            .collect()
    }

    fn up_to(&self, max: Duration) -> Duration {
        self.random().between(Duration::ZERO, max)
    }

    async fn round(&self) {
        let names = self.names();
        self.sim
            .log(format_args!("task {} acquires {names:?}", self.number));
        let lock = self.redlock.lock_all(names);
        let timeout = self.up_to(self.ttl * 3);
        let acquire = async {
            if self.random().chance(0.3) {
                lock.try_acquire().await
            } else {
                lock.clone().timeout(timeout).await.map(Some)
            }
        };
        let cancel_after = if self.random().chance(0.2) {
            self.up_to(self.ttl)
        } else {
            self.ttl * 100
        };
        let acquired = match select(Box::pin(acquire), self.client.sleep(cancel_after)).await {
            Either::Left((acquired, _)) => acquired,
            Either::Right(_) => return self.recorder.saw("cancelled"),
        };
        match acquired {
            Ok(Some(guard)) => self.hold(guard).await,
            Ok(None) => self.recorder.saw("held by another"),
            Err(error) => {
                self.recorder.saw(match error {
                    Error::AttemptRefused(_) => "contended",
                    Error::TimedOut { .. } => "timed out",
                    Error::Unavailable(_) => "unavailable",
                    Error::TooSlow(_) => "too slow",
                    other => {
                        self.recorder.fail(
                            Kind::UnexpectedError,
                            format!("task {} failed: {other}", self.number),
                        );
                        "other"
                    }
                });
                self.client.sleep(self.up_to(self.ttl / 2)).await;
            }
        }
    }

    async fn hold(&self, guard: Guard) {
        let is_set = guard.resources().len() > 1;
        self.recorder.saw(if is_set {
            "a set acquired"
        } else {
            "one acquired"
        });
        self.recorder.acquired(self.number, &guard);
        self.client.sleep(self.up_to(self.ttl)).await;
        if self.random().chance(0.5) {
            match guard.extend(self.ttl).await {
                Ok(()) => self.recorder.saw(if is_set {
                    "a set extended"
                } else {
                    "one extended"
                }),
                Err(Error::Lost { .. }) if is_set => self.recorder.saw("a set lost"),
                Err(_) => self.recorder.saw("not extended"),
            }
        }
        self.client.sleep(self.up_to(self.ttl / 4)).await;
        match self.random().below(4) {
            0 => drop(guard),
            1 => {
                let release = Box::pin(self.recorder.release(guard));
                drop(select(release, self.client.sleep(self.up_to(self.ttl / 10))).await);
            }
            _ => {
                let released = self.recorder.release(guard).await.is_released();
                self.recorder.saw(if released {
                    "released"
                } else {
                    "released too late"
                });
            }
        }
    }

    /// Acquires one last lock, which must succeed now that the faults have healed.
    async fn last_round(&self) {
        let timeout = self.ttl * 50;
        match self.redlock.lock_all(self.names()).timeout(timeout).await {
            Ok(guard) => {
                self.recorder.acquired(self.number, &guard);
                self.client.sleep(self.up_to(self.ttl / 4)).await;
                self.recorder.release(guard).await;
            }
            Err(error) => {
                self.recorder.fail(
                    Kind::NoProgress,
                    format!("task {} made no progress: {error}", self.number),
                );
            }
        }
    }
}

pub(crate) fn network(random: &SimRandom, ttl: Duration) -> Network {
    Network {
        min_latency: MS / 10,
        max_latency: random.between(MS / 5, ttl / 50),
        spikes: if random.chance(0.5) { 0.02 } else { 0.0 },
        max_spike: ttl,
        connections: 1 + index(random, 2),
        drop_request: if random.chance(0.3) { 0.02 } else { 0.0 },
        drop_reply: if random.chance(0.3) { 0.02 } else { 0.0 },
        duplicate: if random.chance(0.3) { 0.02 } else { 0.0 },
        drop_notification: if random.chance(0.3) { 0.1 } else { 0.0 },
        ..Network::default()
    }
}

/// Schedules node and client faults, and heals the cluster at `end`.
pub(crate) fn schedule_faults(
    sim: &SimRuntime,
    cluster: &SimCluster,
    clients: &[SimClient],
    (ttl, end): (Duration, Moment),
    persistence: Persistence,
) {
    let random = sim.random();
    let nodes = cluster.nodes();
    for _ in 0..random.below(12) {
        let node = nodes[index(random, nodes.len())].clone();
        let failed = node.clone();
        let start = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, ttl * 13));
        let until = start
            .saturating_add(random.between(Duration::ZERO, ttl * 2))
            .min(end);
        match random.below(3) {
            0 => {
                sim.at(start, move || match persistence {
                    Persistence::On => node.crash(),
                    Persistence::Off => node.crash_with_data_loss(),
                });
                sim.at(until, move || failed.restart());
            }
            1 => {
                sim.at(start, move || node.hang());
                sim.at(until, move || failed.resume());
            }
            _ => {
                let client = clients[index(random, clients.len())].clone();
                let duration = random.between(Duration::ZERO, ttl * 2);
                sim.at(start, move || client.freeze(duration));
            }
        }
    }
    let (cluster, all): (_, Vec<MemoryNode>) = (cluster.clone(), nodes.to_vec());
    sim.at(end, move || {
        cluster.heal();
        for node in &all {
            node.restart();
            node.resume();
        }
    });
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const MS: Duration = Duration::from_millis(1);

/// Events that must occur at least once in a thousand seeds.
const EXPECTED_EVENTS: [&str; 12] = [
    "a set acquired",
    "a set extended",
    "a set lost",
    "cancelled",
    "held by another",
    "not extended",
    "one acquired",
    "one extended",
    "released",
    "released too late",
    "timed out",
    "unavailable",
];
