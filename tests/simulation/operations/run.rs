use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    channel::oneshot,
    future::{Either, join_all, select},
};
use redlock_core::Resource;
use redlock_testkit::{
    Fault, FaultyNode, RequestKind, SimClient, SimCluster, SimLink, SimRandom, SimRuntime,
};

use crate::{
    harness::faults::{FreezeLog, schedule},
    harness::settings::{BrokenAssumption, Scenario},
    operations::invariants::Invariants,
    operations::token_log::TokenLog,
    operations::tracked_hold::LossTimings,
    operations::workload::{ClientWorkload, Coverage},
};

#[derive(Debug)]
pub(crate) struct RunOutcome {
    pub(crate) violation: Option<String>,
    pub(crate) hash: u64,
    pub(crate) steps: u64,
    /// How often each event has occurred.
    pub(crate) coverage: BTreeMap<&'static str, u64>,
    pub(crate) loss_timings: LossTimings,
    pub(crate) log: Vec<String>,
}

struct SimRun {
    sim: SimRuntime,
    scenario: Arc<Scenario>,
    cluster: SimCluster,
    clients: Vec<ClientWorkload>,
    links: Vec<SimLink>,
    invariants: Arc<Invariants>,
    freezes: FreezeLog,
    faults_are_over: Arc<AtomicBool>,
}

/// Runs the scenario that `scenario` draws from the seed.
pub(crate) fn run(
    seed: u64,
    scenario: impl FnOnce(&SimRandom) -> Scenario,
    verbose: bool,
) -> RunOutcome {
    let sim = SimRuntime::new(seed);
    let _shut_down = ShutDownOnDrop(sim.clone());
    if verbose {
        sim.keep_log();
    }
    let scenario = Arc::new(scenario(sim.random()));
    sim.note(format_args!("{scenario:?}"));
    let run = SimRun::new(sim, scenario);
    let alarm = run.invariants.alarm();
    run.sim.block_on(async {
        let run_to_end = std::pin::pin!(run.run_to_end());
        if let Either::Right(_) = select(run_to_end, alarm).await {
            run.invariants.end_all();
        }
    });
    let mut coverage = BTreeMap::new();
    run.clients
        .iter()
        .for_each(|client| client.coverage.add_to(&mut coverage));
    RunOutcome {
        violation: run.invariants.violation(),
        hash: run.sim.log_hash(),
        steps: run.sim.steps(),
        coverage,
        loss_timings: run.invariants.loss_timings(),
        log: run.sim.log_lines(),
    }
}

impl SimRun {
    fn new(sim: SimRuntime, scenario: Arc<Scenario>) -> Self {
        sim.step_time(scenario.step_time);
        sim.stalls(scenario.stalls, scenario.ttl / 4);
        let random = sim.random();
        let cluster = SimCluster::new(&sim, scenario.nodes);
        cluster.network(scenario.network);
        for node in cluster.nodes() {
            node.clock_rate(clock_rate(random, scenario.clock_error));
        }
        let invariants = Invariants::new(&sim, cluster.nodes(), &scenario);
        let hook = Arc::clone(&invariants);
        sim.after_each_step(move || hook.check());
        let clients: Vec<(SimClient, Vec<SimLink>)> = (0..scenario.clients)
            .map(|_| (sim.client(), cluster.links()))
            .collect();
        let faults_are_over = Arc::default();
        let freezes = schedule(&sim, &scenario, &cluster, &clients, &faults_are_over);
        invariants.allow_freezes(&freezes);
        let resources: Arc<[Resource]> = ["a", "b"][..scenario.resources]
            .iter()
            .map(|name| Resource::new(*name).expect("a name"))
            .collect();
        let mut workloads = Vec::new();
        let mut all_links = Vec::new();
        for (number, (client, links)) in clients.into_iter().enumerate() {
            client.clock_rate(clock_rate(random, scenario.clock_error));
            all_links.extend(links.iter().cloned());
            let tokens = Arc::new(TokenLog::new(random.number()));
            let redlock = scenario
                .redlock(&client)
                .nodes(links.into_iter().map(|link| node(link, &client, &scenario)))
                .random(Arc::<TokenLog>::clone(&tokens))
                .build()
                .expect("the scenario is valid");
            workloads.push(ClientWorkload {
                sim: sim.clone(),
                client,
                number,
                redlock,
                resources: Arc::clone(&resources),
                scenario: Arc::clone(&scenario),
                invariants: Arc::clone(&invariants),
                freezes: freezes.clone(),
                coverage: Arc::<Coverage>::default(),
                tokens,
                nodes: Arc::from(cluster.nodes()),
            });
        }
        Self {
            sim,
            scenario,
            cluster,
            clients: workloads,
            links: all_links,
            invariants,
            freezes,
            faults_are_over,
        }
    }

    async fn run_to_end(&self) {
        let horizon = self.sim.now().after(self.scenario.horizon);
        self.for_each_task(|client: ClientWorkload| async move { client.work(horizon).await })
            .await;
        if !matches!(
            self.scenario.broken,
            None | Some(BrokenAssumption::ReleasesAreCarriedOut)
        ) {
            return;
        }
        self.heal();
        self.settle("after the faults").await;
        self.for_each_task(|client: ClientWorkload| async move { client.acquire_each().await })
            .await;
        self.settle("at the end").await;
    }

    /// Runs `work` for each task of each client at the same time.
    async fn for_each_task<F>(&self, work: impl Fn(ClientWorkload) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut ends = Vec::new();
        let tasks = self
            .clients
            .iter()
            .flat_map(|client| vec![client; self.scenario.tasks]);
        for workload in tasks {
            let (end, ended) = oneshot::channel::<()>();
            let client = workload.client.clone();
            let work = work(workload.clone());
            let task = async move {
                work.await;
                drop(end);
            };
            client.spawn(task).expect("the simulation runs");
            ends.push(ended);
        }
        join_all(ends).await;
    }

    fn heal(&self) {
        self.faults_are_over.store(true, Ordering::Relaxed);
        self.sim.stalls(0.0, Duration::ZERO);
        self.cluster.heal();
        self.links.iter().for_each(SimLink::mend);
    }

    /// Waits for the cleanup of all clients, and checks that no key is left.
    async fn settle(&self, when: &str) {
        let start = self.sim.now();
        let steps = self.sim.steps();
        for client in &self.clients {
            client.redlock.settled().await;
        }
        let took = self.sim.now().since(start);
        let steps = u32::try_from(self.sim.steps() - steps).unwrap_or(u32::MAX);
        let limit = self.longest_cleanup() + self.scenario.step_time * steps;
        if took > limit {
            self.invariants.fail(format!(
                "cleanup {when} took {took:?}, longer than {limit:?}"
            ));
        }
        if !self.scenario.cleanup_is_complete() {
            // Wait for the remaining keys to expire.
            let Scenario {
                network,
                ttl,
                grace,
                ..
            } = &*self.scenario;
            let expiry = network.longest_spike + *ttl * 3 + *grace;
            self.sim.sleep(expiry + expiry / 50).await;
        }
        for node in self.cluster.nodes() {
            if let Some(key) = node.keys().first() {
                self.invariants
                    .fail(format!("an orphan {when}: {node:?} has {key:?}"));
            }
        }
    }

    fn longest_cleanup(&self) -> Duration {
        let Scenario {
            network,
            ttl,
            node_timeout,
            grace,
            min_hold,
            ..
        } = &*self.scenario;
        let now = self.sim.now();
        let frozen = (0..self.clients.len()).map(|client| {
            let start = now.before(*ttl * 4);
            self.freezes.frozen(client, start, now.after(*ttl))
        });
        let frozen = frozen.max().unwrap_or_default();
        let messages = (network.longest_spike + network.longest_latency) * 2;
        // Allow for the longest pause between release retries, plus the time of the retries
        // themselves.
        let mut longest = Duration::from_secs(1) + MS * 10 + messages + frozen;
        // The release is postponed until the minimum hold time or the grace period is over.
        longest += *min_hold.max(grace);
        if !self.scenario.calls_return() {
            // For a call that never returns, cleanup waits until the key must have expired.
            longest += (*ttl * 2 + *grace) * 2 + *node_timeout + Duration::from_millis(200);
        }
        longest + longest / 50
    }
}

/// The node behind the link. It refuses releases if the scenario requires that.
fn node(link: SimLink, client: &SimClient, scenario: &Scenario) -> FaultyNode<SimLink> {
    let node = FaultyNode::new(link, client.shared());
    if scenario.broken == Some(BrokenAssumption::ReleasesAreCarriedOut) {
        node.rule(|kind, _| match kind {
            RequestKind::Release => Fault::Refuse,
            _ => Fault::None,
        });
    }
    node
}

/// A random clock rate that differs from 1 by at most `error`.
pub(crate) fn clock_rate(random: &SimRandom, error: f64) -> f64 {
    let part = random
        .between(Duration::ZERO, Duration::from_secs(2))
        .as_secs_f64()
        - 1.0;
    1.0 + error * part
}

/// Breaks the reference cycle between the simulation and its tasks.
pub(crate) struct ShutDownOnDrop(pub(crate) SimRuntime);

impl Drop for ShutDownOnDrop {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}

const MS: Duration = Duration::from_millis(1);
