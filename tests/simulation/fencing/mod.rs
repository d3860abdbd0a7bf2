//! Verifies in the simulator that fencing tokens are safe without any timing assumptions.
//!
//! Clocks jump and run at arbitrary rates, holders are paused past their lease, and messages are
//! delayed and duplicated. Mutual exclusion can fail under these conditions, but a resource that
//! checks fencing tokens must never lose an update.

mod faults;
mod protected_resource;

use std::{sync::Arc, time::Duration};

use futures::{channel::oneshot, future::join_all};
use redlock_core::{Error, Redlock, Renewal, Retry};
use redlock_testkit::{Network, SimClient, SimCluster, SimRandom, SimRuntime};
use redlocks_tests::history::{Anomaly, Grant, History};

use self::protected_resource::{ProtectedResource, UNFENCED, named};
use crate::harness::{Checks, Kind, Recorder, Scenario, index, seed_count};

#[test]
fn fencing_tokens_increase_and_prevent_lost_updates() {
    let scenario = Scenario {
        workload: run,
        faults: FenceCounters::Kept,
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(4_000, 5_000));
    if totals.seeds >= 100 {
        // The test is only meaningful if updates are regularly lost without fencing.
        assert!(totals.count("run with lost updates") >= totals.seeds / 5);
        assert!(totals.count("write rejected") >= totals.seeds / 5);
        assert!(totals.count("acquired") >= totals.seeds * 5);
    }
}

/// A client that has already seen a higher fencing token gets an error. For other clients, the
/// history checker finds the tokens out of order.
#[test]
#[ignore = "slow"]
fn lost_fence_counters_are_detected() {
    for kind in [Kind::FenceRegression, Kind::FenceOrder] {
        let scenario = Scenario {
            workload: run,
            faults: FenceCounters::Lost,
            checks: Checks::Only(kind),
        };
        scenario.assert_finds_violation(500);
    }
}

/// Whether nodes keep their fence counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FenceCounters {
    Kept,
    /// Some nodes lose their counters after their clock has jumped back.
    Lost,
}

#[derive(Clone)]
struct Worker {
    sim: SimRuntime,
    client: SimClient,
    number: usize,
    redlock: Redlock,
    history: History,
    resource: ProtectedResource,
    ttl: Duration,
    /// The probability that a holder releases immediately, without writing.
    idle_probability: f64,
    recorder: Recorder,
}

pub(crate) fn run(recorder: &Recorder, counters: FenceCounters) {
    let sim = recorder.sim().clone();
    let random = sim.random();
    let ttl = random.between(MS * 20, MS * 100);
    let cluster = SimCluster::new(&sim, [1, 3, 3, 3, 3, 5][index(random, 6)]);
    if random.chance(0.75) {
        faults::advance_counters_past_clocks(&sim, &cluster);
    }
    let keys_are_evicted = random.chance(0.3);
    cluster.network(if keys_are_evicted {
        fast_network(ttl)
    } else {
        slow_network(random, ttl)
    });
    let history = History::new(sim.to_runtime());
    let resource = ProtectedResource::new(&sim, &history, ttl * 2);
    let clients: Vec<SimClient> = (0..2 + index(random, 3)).map(|_| sim.client()).collect();
    faults::schedule(&sim, &cluster, &clients, ttl, counters);
    if keys_are_evicted {
        faults::schedule_evictions(&sim, &cluster, ttl);
    }
    let workers = clients
        .into_iter()
        .enumerate()
        .map(|(number, client)| Worker {
            redlock: Redlock::builder()
                .nodes(cluster.links())
                .ttl(ttl)
                .node_timeout(ttl * 3 / 4)
                .retry(Retry::none())
                .renewal(Renewal::off())
                .random(Arc::new(SimRandom::new(random.next_u64())))
                .runtime(client.to_runtime())
                .build()
                .expect("settings should be valid"),
            sim: sim.clone(),
            client,
            number,
            history: history.clone(),
            resource: resource.clone(),
            ttl,
            idle_probability: if keys_are_evicted { 0.7 } else { 0.0 },
            recorder: recorder.clone(),
        });
    let tasks: Vec<_> = workers.map(Worker::start).collect();
    sim.block_on(join_all(tasks));
    let mut lost_updates = 0;
    for anomaly in history.check() {
        match anomaly {
            Anomaly::LostUpdate { ref resource, .. } if resource.as_str() == UNFENCED => {
                lost_updates += 1;
            }
            other => recorder.fail(Kind::FenceOrder, other),
        }
    }
    recorder.saw_times("update lost without fences", lost_updates);
    if lost_updates > 0 {
        recorder.saw("run with lost updates");
    }
    for node in cluster.nodes() {
        recorder.saw_times("fence raised", node.calls().raise_fence);
    }
}

impl Worker {
    /// Spawns the worker on its client.
    fn start(self) -> oneshot::Receiver<()> {
        let (done, finished) = oneshot::channel();
        let client = self.client.clone();
        let work = async move {
            let mut acquired = 0;
            for _ in 0..MAX_ATTEMPTS {
                acquired += u32::from(self.acquire_and_write().await);
                if acquired == MAX_ACQUISITIONS {
                    break;
                }
            }
            drop(done);
        };
        client.spawn(work).expect("simulation should be running");
        finished
    }

    /// Tries to acquire the lock and update the resource. Returns whether the lock was acquired.
    async fn acquire_and_write(&self) -> bool {
        let requested = self.sim.now();
        let lock = self.redlock.lock("r").fenced();
        let guard = match lock.try_acquire().await {
            Ok(Some(guard)) => guard,
            Ok(None) => {
                self.random_delay().await;
                return false;
            }
            Err(error) => {
                if let Error::FenceRegression { .. } = error {
                    self.recorder.fail(Kind::FenceRegression, &error);
                }
                self.random_delay().await;
                return false;
            }
        };
        let fence = guard.fence().get();
        let client = format!("client {}", self.number);
        let granted = self.sim.now();
        self.sim.log(format_args!("{client} has fence {fence}"));
        self.history
            .grant(Grant::new(client, named("r"), fence, requested, granted));
        self.recorder.saw("acquired");
        if self.random().chance(self.idle_probability) {
            drop(guard.release().await);
            return true;
        }
        // Deliberately skip checking that the lock is still valid, and rely on fencing alone.
        for _ in 0..=self.random().below(2) {
            let counters = self.resource.read(fence).await;
            if self.random().chance(0.2) {
                self.client
                    .freeze(self.random().between(self.ttl, self.ttl * 3));
            }
            self.random_delay().await;
            if !self.resource.write(self.number, fence, counters).await {
                self.recorder.saw("write rejected");
            }
        }
        match self.random().below(4) {
            // Let the lock expire.
            0 => drop(guard.into_lease()),
            1 => drop(guard),
            _ => drop(guard.release().await),
        }
        self.random_delay().await;
        true
    }

    async fn random_delay(&self) {
        self.client
            .sleep(self.random().between(Duration::ZERO, self.ttl / 4))
            .await;
    }

    fn random(&self) -> &SimRandom {
        self.sim.random()
    }
}

fn slow_network(random: &SimRandom, ttl: Duration) -> Network {
    let up_to = |max: f64| max * random.between(Duration::ZERO, MS * 1000).as_secs_f64();
    Network {
        min_latency: MS / 10,
        max_latency: ttl / 10,
        spikes: up_to(0.3),
        max_spike: ttl * 2,
        drop_request: up_to(0.05),
        drop_reply: up_to(0.1),
        blackhole: up_to(1.0),
        close_early: up_to(0.1),
        duplicate: up_to(0.4),
        connections: 1 + index(random, 3),
        ..Network::default()
    }
}

/// Returns a network that duplicates every request. Most messages are fast, so many events can
/// overtake a delayed one.
fn fast_network(ttl: Duration) -> Network {
    Network {
        min_latency: ttl / 200,
        max_latency: ttl / 50,
        spikes: 0.3,
        max_spike: ttl / 2,
        duplicate: 1.0,
        connections: 3,
        ..Network::default()
    }
}

const MAX_ATTEMPTS: u32 = 25;

/// A client stops after this many acquisitions.
const MAX_ACQUISITIONS: u32 = 4;

const MS: Duration = Duration::from_millis(1);
