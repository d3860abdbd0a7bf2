//! Many tasks wait for a lock, in several clients. Holders release, drop, forget or lose it, and
//! notifications can be lost.

mod invariants;
mod max_wait;
mod recording;
mod settings;
mod waiter;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    channel::oneshot,
    future::{Either, join_all, select},
};
use redlock_core::{Redlock, Resource};
use redlock_testkit::{SimCluster, SimLink, SimRandom, SimRuntime};

use self::{
    invariants::WaitInvariants,
    max_wait::MaxWait,
    recording::{RecordAttempts, RecordingObserver},
    settings::{Notifications, WaitScenario},
    waiter::Waiter,
};
use crate::{
    harness::intercepted::Intercepted,
    harness::settings::index,
    operations::run::{RunOutcome, ShutDownOnDrop, clock_rate},
    operations::tracked_hold::LossTimings,
};

struct WaitRun {
    sim: SimRuntime,
    scenario: Arc<WaitScenario>,
    cluster: SimCluster,
    waiters: Vec<Waiter>,
    /// The links of each client.
    links: Vec<Vec<SimLink>>,
    invariants: Arc<WaitInvariants>,
    faults_are_over: Arc<Mutex<bool>>,
}

pub(crate) fn run(seed: u64, verbose: bool) -> RunOutcome {
    let sim = SimRuntime::new(seed);
    let _shut_down = ShutDownOnDrop(sim.clone());
    if verbose {
        sim.keep_log();
    }
    let scenario = Arc::new(WaitScenario::draw(sim.random()));
    sim.note(format_args!("{scenario:?}"));
    let run = WaitRun::new(sim, scenario);
    let alarm = run.invariants.alarm();
    run.sim.block_on(async {
        let run_to_end = std::pin::pin!(run.run_to_end());
        if let Either::Left(_) = select(run_to_end, alarm).await {
            run.invariants.check();
        }
    });
    let mut coverage = BTreeMap::new();
    for waiter in &run.waiters {
        waiter.coverage.add_to(&mut coverage);
        // Break the reference cycle between these guards and the simulation.
        let forgotten = std::mem::take(&mut *waiter.forgotten.lock().expect("no user panics"));
        drop(forgotten);
    }
    RunOutcome {
        violation: run.invariants.violation(),
        hash: run.sim.log_hash(),
        steps: run.sim.steps(),
        coverage,
        loss_timings: LossTimings::default(),
        log: run.sim.log_lines(),
    }
}

impl WaitRun {
    fn new(sim: SimRuntime, scenario: Arc<WaitScenario>) -> Self {
        let random = sim.random();
        let cluster = SimCluster::new(&sim, scenario.nodes);
        cluster.network(scenario.network);
        for node in cluster.nodes() {
            node.clock_rate(clock_rate(random, scenario.clock_error));
        }
        let invariants = WaitInvariants::new(&sim, &scenario);
        invariants.set_nodes(cluster.nodes());
        let hook = Arc::clone(&invariants);
        sim.after_each_step(move || hook.check());
        let resources: Arc<[Resource]> = ["a", "b"][..scenario.resources]
            .iter()
            .map(|name| Resource::new(*name).expect("a name"))
            .collect();
        let mut waiters = Vec::new();
        let mut all_links = Vec::new();
        for number in 0..scenario.clients {
            let client = sim.client();
            let links = cluster.links();
            client.clock_rate(clock_rate(random, scenario.clock_error));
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
            let builder = if scenario.queues {
                builder
            } else {
                builder.without_queue()
            };
            let redlock = builder
                .nodes(links.into_iter().enumerate().map(recording))
                .ttl(scenario.ttl)
                .node_timeout(scenario.node_timeout)
                .retry(scenario.retry)
                .runtime(client.shared())
                .random(Arc::new(SimRandom::new(random.number())))
                .build()
                .expect("the scenario is valid");
            waiters.push(Waiter {
                sim: sim.clone(),
                client,
                number,
                redlock,
                resources: Arc::clone(&resources),
                scenario: Arc::clone(&scenario),
                invariants: Arc::clone(&invariants),
                coverage: Arc::default(),
                forgotten: Arc::default(),
            });
        }
        let faults_are_over = Arc::default();
        let run = Self {
            sim,
            scenario,
            cluster,
            waiters,
            links: all_links,
            invariants,
            faults_are_over,
        };
        run.schedule_faults();
        run
    }

    fn schedule_faults(&self) {
        let random = self.sim.random();
        for fault in 0..self.scenario.cuts + self.scenario.faults {
            let start = self
                .sim
                .now()
                .after(random.between(Duration::ZERO, self.scenario.horizon));
            let duration = random.between(Duration::ZERO, self.scenario.ttl / 2);
            let end = start.after(duration);
            let node = self.cluster.nodes()[index(random, self.scenario.nodes)].clone();
            let number = index(random, self.scenario.clients);
            let link = self.links[number][index(random, self.scenario.nodes)].clone();
            let over = Arc::clone(&self.faults_are_over);
            let at = |moment, fault: Box<dyn FnOnce() + Send>| {
                self.sim.at(moment, move || {
                    if !*over.lock().expect("no user panics") {
                        fault();
                    }
                });
            };
            let invariants = Arc::clone(&self.invariants);
            if fault < self.scenario.cuts {
                // The subscriptions of all clients, of one client, or of one client to one node.
                let cut = match random.below(3) {
                    0 => self.links.concat(),
                    1 => self.links[number].clone(),
                    _ => vec![link],
                };
                let cut = move || {
                    invariants.subscriptions_cut();
                    cut.iter().for_each(SimLink::end_streams);
                };
                at(start, Box::new(cut));
                continue;
            }
            match random.below(4) {
                0 => {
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
                    let broken = link.clone();
                    at(start, Box::new(move || link.cut()));
                    self.sim.at(end, move || broken.mend());
                }
                _ => {
                    let sim = self.sim.clone();
                    let client = self.waiters[number].client.clone();
                    let freeze = move || {
                        invariants.frozen(number, sim.now().after(duration));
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
        *self.faults_are_over.lock().expect("no user panics") = true;
        self.settle("after the faults").await;
        self.cluster.heal();
        self.links.iter().flatten().for_each(SimLink::mend);
        self.invariants
            .set_max_wait(MaxWait::after_faults(&self.scenario));
        self.for_each_task(|waiter: Waiter| async move { waiter.acquire_each().await })
            .await;
        self.settle("at the end").await;
    }

    /// Runs `work` for each task of each client at the same time.
    async fn for_each_task<F>(&self, work: impl Fn(Waiter) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut ends = Vec::new();
        for waiter in self
            .waiters
            .iter()
            .flat_map(|waiter| vec![waiter; self.scenario.tasks])
        {
            let (end, ended) = oneshot::channel::<()>();
            let work = work(waiter.clone());
            let task = async move {
                work.await;
                drop(end);
            };
            waiter.client.spawn(task).expect("the simulation runs");
            ends.push(ended);
        }
        join_all(ends).await;
    }

    /// Waits for the cleanup of all clients, and checks that no subscription and no key is left.
    async fn settle(&self, when: &str) {
        for waiter in &self.waiters {
            waiter.redlock.settled().await;
        }
        let network = &self.scenario.network;
        let mut pause = network.longest_latency.max(network.longest_spike) * 2;
        if self.scenario.notifications == Notifications::Unreliable {
            // Wait for the expiry of keys that cleanup did not know about.
            pause += self.scenario.ttl * 3;
        }
        self.sim
            .sleep(pause + pause / 20 + Duration::from_millis(5))
            .await;
        self.invariants.expect_nothing_left(when);
    }
}
