use std::{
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
use redlocks_tests::FLUSH_TIMEOUT;

use super::{invariants::Invariants, token_log::TokenLog, workload::ClientWorkload};
use crate::harness::{BrokenAssumption, FreezeLog, Kind, Recorder, Settings, clock_rate, schedule};

struct SimRun {
    recorder: Recorder,
    sim: SimRuntime,
    settings: Arc<Settings>,
    cluster: SimCluster,
    clients: Vec<ClientWorkload>,
    links: Vec<SimLink>,
    invariants: Arc<Invariants>,
    freezes: FreezeLog,
    faults_are_over: Arc<AtomicBool>,
}

/// Lets clients work under faults, repairs the faults, and checks that all clients recover.
pub(crate) fn run(recorder: &Recorder, draw: impl Fn(&SimRandom) -> Settings) {
    let sim = recorder.sim().clone();
    let settings = Arc::new(draw(sim.random()));
    sim.log(format_args!("{settings:?}"));
    let run = SimRun::new(recorder, settings);
    let alarm = recorder.alarm();
    run.sim.block_on(async {
        let run_to_end = std::pin::pin!(run.run_to_end());
        if let Either::Right(_) = select(run_to_end, alarm).await {
            run.invariants.end_all();
        }
    });
}

impl SimRun {
    fn new(recorder: &Recorder, settings: Arc<Settings>) -> Self {
        let sim = recorder.sim().clone();
        sim.step_time(settings.step_time);
        sim.stalls(settings.stalls, settings.ttl / 4);
        let random = sim.random();
        let cluster = SimCluster::new(&sim, settings.nodes);
        cluster.network(settings.network);
        for node in cluster.nodes() {
            node.set_clock_rate(clock_rate(random, settings.clock_error));
        }
        if settings.broken == Some(BrokenAssumption::NoDataLoss) {
            recorder.nodes_lose_data();
        }
        let invariants = Invariants::new(recorder, cluster.nodes(), &settings);
        let hook = Arc::clone(&invariants);
        sim.after_each_step(move || hook.check());
        let clients: Vec<(SimClient, Vec<SimLink>)> = (0..settings.clients)
            .map(|_| (sim.client(), cluster.links()))
            .collect();
        let faults_are_over = Arc::default();
        let freezes = schedule(&sim, &settings, &cluster, &clients, &faults_are_over);
        invariants.allow_freezes(&freezes);
        let resources: Arc<[Resource]> = ["a", "b"][..settings.resources]
            .iter()
            .map(|name| Resource::new(*name).expect("a name"))
            .collect();
        let mut workloads = Vec::new();
        let mut all_links = Vec::new();
        for (number, (client, links)) in clients.into_iter().enumerate() {
            client.set_clock_rate(clock_rate(random, settings.clock_error));
            all_links.extend(links.iter().cloned());
            let tokens = Arc::new(TokenLog::new(random.next_u64()));
            let redlock = settings
                .redlock(&client)
                .nodes(links.into_iter().map(|link| node(link, &client, &settings)))
                .random(Arc::<TokenLog>::clone(&tokens))
                .build()
                .expect("the settings are valid");
            workloads.push(ClientWorkload {
                sim: sim.clone(),
                client,
                number,
                redlock,
                resources: Arc::clone(&resources),
                settings: Arc::clone(&settings),
                invariants: Arc::clone(&invariants),
                freezes: freezes.clone(),
                recorder: recorder.clone(),
                tokens,
                nodes: Arc::from(cluster.nodes()),
            });
        }
        Self {
            recorder: recorder.clone(),
            sim,
            settings,
            cluster,
            clients: workloads,
            links: all_links,
            invariants,
            freezes,
            faults_are_over,
        }
    }

    async fn run_to_end(&self) {
        let horizon = self.sim.now().saturating_add(self.settings.horizon);
        self.for_each_task(|client: ClientWorkload| async move { client.work(horizon).await })
            .await;
        if !matches!(
            self.settings.broken,
            None | Some(BrokenAssumption::ReleasesAreExecuted)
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
            .flat_map(|client| vec![client; self.settings.tasks]);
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
        self.links.iter().for_each(SimLink::heal);
    }

    /// Waits for the cleanup of all clients, and checks that no key is left.
    async fn settle(&self, when: &str) {
        let start = self.sim.now();
        let steps = self.sim.steps();
        for client in &self.clients {
            assert!(client.redlock.flush(FLUSH_TIMEOUT).await);
        }
        let took = self.sim.now().duration_since(start);
        let steps = u32::try_from(self.sim.steps() - steps).unwrap_or(u32::MAX);
        let limit = self.longest_cleanup() + self.settings.step_time * steps;
        if took > limit {
            self.recorder.fail(
                Kind::Overdue,
                format!("cleanup {when} took {took:?}, longer than {limit:?}"),
            );
        }
        if !self.settings.cleanup_is_complete() {
            // Wait for the remaining keys to expire.
            let Settings {
                network,
                ttl,
                grace,
                ..
            } = &*self.settings;
            let expiry = network.max_spike + *ttl * 3 + *grace;
            self.sim.sleep(expiry + expiry / 50).await;
        }
        for node in self.cluster.nodes() {
            if let Some(key) = node.keys().first() {
                self.recorder.fail(
                    Kind::Leftover,
                    format!("an orphan {when}: {node:?} has {key:?}"),
                );
            }
        }
    }

    fn longest_cleanup(&self) -> Duration {
        let Settings {
            network,
            ttl,
            node_timeout,
            grace,
            min_hold,
            ..
        } = &*self.settings;
        let now = self.sim.now();
        let frozen = (0..self.clients.len()).map(|client| {
            let start = now.saturating_sub(*ttl * 4);
            self.freezes.frozen(client, start, now.saturating_add(*ttl))
        });
        let frozen = frozen.max().unwrap_or_default();
        let messages = (network.max_spike + network.max_latency) * 2;
        // Allow for the longest pause between release retries, plus the time of the retries
        // themselves.
        let mut longest = Duration::from_secs(1) + MS * 10 + messages + frozen;
        // The release is postponed until the minimum hold time or the grace period is over.
        longest += *min_hold.max(grace);
        if !self.settings.calls_return() {
            // For a call that never returns, cleanup waits until the key must have expired.
            longest += (*ttl * 2 + *grace) * 2 + *node_timeout + Duration::from_millis(200);
        }
        longest + longest / 50
    }
}

/// The node behind the link. It refuses releases if the scenario requires that.
fn node(link: SimLink, client: &SimClient, settings: &Settings) -> FaultyNode<SimLink> {
    let node = FaultyNode::with_runtime(link, client.to_runtime());
    if settings.broken == Some(BrokenAssumption::ReleasesAreExecuted) {
        node.set_rule(|kind, _| match kind {
            RequestKind::Release => Fault::Refuse,
            _ => Fault::None,
        });
    }
    node
}

const MS: Duration = Duration::from_millis(1);
