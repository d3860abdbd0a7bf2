//! Verifies in the simulator that waiters never miss a wakeup. Tasks in multiple clients contend
//! for a lock while holders release, drop, leak or lose it, and notifications may be dropped.

mod invariants;
mod max_wait;
mod recording;
pub(crate) mod settings;
mod waiter;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    channel::oneshot,
    future::{Either, join_all, select},
};
use redlock_core::{Redlock, Resource, RestartPolicy};
use redlock_testkit::{SimCluster, SimLink, SimRandom, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use self::{
    invariants::WaitInvariants,
    max_wait::MaxWait,
    recording::{RecordAttempts, RecordingObserver},
    settings::{Notifications, WaitSettings},
    waiter::Waiter,
};
use crate::harness::{Checks, Intercepted, Recorder, Scenario, clock_rate, index, seed_count};

/// A waiter must acquire the lock within a bounded time after it becomes free, even if
/// notifications are lost, and no task may overrun its timeout. Tasks in the same client are served
/// in FIFO order.
#[test]
fn waiters_acquire_promptly_and_in_local_fifo_order() {
    let scenario = Scenario {
        workload: run,
        faults: WaitSettings::draw,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(2_500, 10_000))
        .assert_saw_all(&EXPECTED_EVENTS);
}

struct WaitRun {
    sim: SimRuntime,
    settings: Arc<WaitSettings>,
    cluster: SimCluster,
    waiters: Vec<Waiter>,
    /// Each client's links to the nodes.
    links: Vec<Vec<SimLink>>,
    invariants: Arc<WaitInvariants>,
    faults_healed: Arc<Mutex<bool>>,
}

pub(crate) fn run(recorder: &Recorder, draw: fn(&SimRandom) -> WaitSettings) {
    let sim = recorder.sim().clone();
    let settings = Arc::new(draw(sim.random()));
    sim.log(format_args!("{settings:?}"));
    let run = WaitRun::new(recorder, settings);
    let alarm = recorder.alarm();
    run.sim.block_on(async {
        let run_to_end = std::pin::pin!(run.run_to_end());
        if let Either::Left(_) = select(run_to_end, alarm).await {
            run.invariants.check();
        }
    });
    for waiter in &run.waiters {
        // Break the reference cycle between these guards and the simulation.
        let forgotten = std::mem::take(&mut *waiter.forgotten.lock().expect("mutex poisoned"));
        drop(forgotten);
    }
}

impl WaitRun {
    fn new(recorder: &Recorder, settings: Arc<WaitSettings>) -> Self {
        let sim = recorder.sim().clone();
        let random = sim.random();
        let cluster = SimCluster::new(&sim, settings.nodes);
        cluster.network(settings.network);
        for node in cluster.nodes() {
            node.set_clock_rate(clock_rate(random, settings.clock_error));
        }
        let invariants = WaitInvariants::new(recorder, &settings);
        invariants.set_nodes(cluster.nodes());
        let hook = Arc::clone(&invariants);
        sim.after_each_step(move || hook.check());
        let resources: Arc<[Resource]> = ["a", "b"][..settings.resources]
            .iter()
            .map(|name| Resource::new(*name).expect("valid resource name"))
            .collect();
        let mut waiters = Vec::new();
        let mut all_links = Vec::new();
        for number in 0..settings.clients {
            let client = sim.client();
            let links = cluster.links();
            client.set_clock_rate(clock_rate(random, settings.clock_error));
            all_links.push(links.clone());
            let recording = |(index, link)| Intercepted {
                link,
                interceptor: RecordAttempts {
                    client: number,
                    is_first: index == 0,
                    invariants: Arc::clone(&invariants),
                },
            };
            let observer = RecordingObserver {
                client: number,
                invariants: Arc::clone(&invariants),
            };
            let builder = Redlock::builder().observer(Arc::new(observer));
            let builder = if settings.queues {
                builder
            } else {
                builder.without_queue()
            };
            let redlock = builder
                .nodes(links.into_iter().enumerate().map(recording))
                .ttl(settings.ttl)
                .node_timeout(settings.node_timeout)
                .retry(settings.retry)
                .runtime(client.to_runtime())
                .random(Arc::new(SimRandom::new(random.next_u64())))
                .build()
                .expect("valid settings");
            waiters.push(Waiter {
                sim: sim.clone(),
                client,
                number,
                redlock,
                resources: Arc::clone(&resources),
                settings: Arc::clone(&settings),
                invariants: Arc::clone(&invariants),
                recorder: recorder.clone(),
                forgotten: Arc::default(),
            });
        }
        let faults_healed = Arc::default();
        let run = Self {
            sim,
            settings,
            cluster,
            waiters,
            links: all_links,
            invariants,
            faults_healed,
        };
        run.schedule_faults();
        run
    }

    fn schedule_faults(&self) {
        let random = self.sim.random();
        for fault in 0..self.settings.disconnects + self.settings.faults {
            let start = self
                .sim
                .now()
                .saturating_add(random.between(Duration::ZERO, self.settings.horizon));
            let duration = random.between(Duration::ZERO, self.settings.ttl / 2);
            let end = start.saturating_add(duration);
            let node = self.cluster.nodes()[index(random, self.settings.nodes)].clone();
            let number = index(random, self.settings.clients);
            let link = self.links[number][index(random, self.settings.nodes)].clone();
            let healed = Arc::clone(&self.faults_healed);
            let at = |moment, fault: Box<dyn FnOnce() + Send>| {
                self.sim.at(moment, move || {
                    if !*healed.lock().expect("mutex poisoned") {
                        fault();
                    }
                });
            };
            let invariants = Arc::clone(&self.invariants);
            if fault < self.settings.disconnects {
                // Close the subscriptions of every client, a single client or a single link.
                let cut = match random.below(3) {
                    0 => self.links.concat(),
                    1 => self.links[number].clone(),
                    _ => vec![link],
                };
                let cut = move || {
                    invariants.subscriptions_closed();
                    cut.iter().for_each(SimLink::close_subscriptions);
                };
                at(start, Box::new(cut));
                continue;
            }
            match random.below(4) {
                0 => {
                    // The node keeps its data, and a pause would look like a missed wakeup.
                    node.restart_policy(RestartPolicy::Trust);
                    let crashed = node.clone();
                    at(start, Box::new(move || node.crash()));
                    self.sim.at(end, move || crashed.restart());
                }
                1 => {
                    let hung = node.clone();
                    at(start, Box::new(move || node.hang()));
                    self.sim.at(end, move || hung.resume());
                }
                2 => {
                    let partitioned = link.clone();
                    at(start, Box::new(move || link.partition()));
                    self.sim.at(end, move || partitioned.heal());
                }
                _ => {
                    let sim = self.sim.clone();
                    let client = self.waiters[number].client.clone();
                    let freeze = move || {
                        invariants.frozen(number, sim.now().saturating_add(duration));
                        client.freeze(duration);
                    };
                    at(start, Box::new(freeze));
                }
            }
        }
    }

    async fn run_to_end(&self) {
        self.for_each_task(|waiter: Waiter| async move { waiter.work().await })
            .await;
        *self.faults_healed.lock().expect("mutex poisoned") = true;
        self.settle("after the faults").await;
        self.cluster.heal();
        self.links.iter().flatten().for_each(SimLink::heal);
        self.invariants
            .set_max_wait(MaxWait::after_faults(&self.settings));
        self.for_each_task(|waiter: Waiter| async move { waiter.acquire_each().await })
            .await;
        self.settle("at the end").await;
    }

    /// Runs `work` concurrently for every task in every client.
    async fn for_each_task<F>(&self, work: impl Fn(Waiter) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut completions = Vec::new();
        for waiter in self
            .waiters
            .iter()
            .flat_map(|waiter| vec![waiter; self.settings.tasks])
        {
            let (done_tx, done_rx) = oneshot::channel::<()>();
            let work = work(waiter.clone());
            let task = async move {
                work.await;
                drop(done_tx);
            };
            waiter
                .client
                .spawn(task)
                .expect("the simulation should be running");
            completions.push(done_rx);
        }
        join_all(completions).await;
    }

    /// Waits for every client to finish cleaning up, then asserts that no subscriptions or keys
    /// remain.
    async fn settle(&self, when: &str) {
        for waiter in &self.waiters {
            assert!(waiter.redlock.flush(FLUSH_TIMEOUT).await);
        }
        let network = &self.settings.network;
        let mut delay = network.max_latency.max(network.max_spike) * 2;
        if self.settings.notifications == Notifications::Unreliable {
            // Let any keys that the cleanup didn't know about expire.
            delay += self.settings.ttl * 3;
        }
        self.sim
            .sleep(delay + delay / 20 + Duration::from_millis(5))
            .await;
        self.invariants.assert_no_leftovers(when);
    }
}

/// Events that must occur at least once in a thousand seeds.
const EXPECTED_EVENTS: [&str; 10] = [
    "acquired",
    "cancelled",
    "cancelled when woken",
    "dropped",
    "forgotten",
    "frozen",
    "held too long",
    "released",
    "timed out",
    "unavailable",
];
