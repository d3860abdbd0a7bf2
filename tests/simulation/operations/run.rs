//! Sets up and drives one run of the randomized workload.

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
    faults_stopped: Arc<AtomicBool>,
}

/// Runs the clients under faults, then heals the cluster and checks that every client recovers.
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
        if settings.broken == Some(BrokenAssumption::DataLoss) {
            recorder.allow_data_loss();
        }
        let invariants = Invariants::new(recorder, cluster.nodes(), &settings);
        let hook = Arc::clone(&invariants);
        sim.after_each_step(move || hook.check());
        let clients: Vec<(SimClient, Vec<SimLink>)> = (0..settings.clients)
            .map(|_| (sim.client(), cluster.links()))
            .collect();
        let faults_stopped = Arc::default();
        let freezes = schedule(&sim, &settings, &cluster, &clients, &faults_stopped);
        invariants.allow_freezes(&freezes);
        let resources: Arc<[Resource]> = ["a", "b"][..settings.resources]
            .iter()
            .map(|name| Resource::new(*name).expect("name should be valid"))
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
                .expect("settings should be valid");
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
            faults_stopped,
        }
    }

    async fn run_to_end(&self) {
        let horizon = self.sim.now().saturating_add(self.settings.horizon);
        self.for_each_task(|client: ClientWorkload| async move { client.work(horizon).await })
            .await;
        if !matches!(
            self.settings.broken,
            None | Some(BrokenAssumption::IgnoredRelease)
        ) {
            return;
        }
        self.heal();
        self.settle("after the faults").await;
        self.for_each_task(|client: ClientWorkload| async move { client.acquire_each().await })
            .await;
        self.settle("at the end").await;
    }

    /// Runs `work` concurrently on every task in every client.
    async fn for_each_task<F>(&self, work: impl Fn(ClientWorkload) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut completions = Vec::new();
        let tasks = self
            .clients
            .iter()
            .flat_map(|client| vec![client; self.settings.tasks]);
        for workload in tasks {
            let (done, finished) = oneshot::channel::<()>();
            let client = workload.client.clone();
            let work = work(workload.clone());
            let task = async move {
                work.await;
                drop(done);
            };
            client.spawn(task).expect("simulation should be running");
            completions.push(finished);
        }
        join_all(completions).await;
    }

    fn heal(&self) {
        self.faults_stopped.store(true, Ordering::Relaxed);
        self.sim.stalls(0.0, Duration::ZERO);
        self.cluster.heal();
        self.links.iter().for_each(SimLink::heal);
    }

    /// Waits for every client's cleanup and checks that no keys are left behind.
    async fn settle(&self, when: &str) {
        let start = self.sim.now();
        let steps = self.sim.steps();
        for client in &self.clients {
            assert!(client.redlock.flush(FLUSH_TIMEOUT).await);
        }
        let elapsed = self.sim.now().duration_since(start);
        let steps = u32::try_from(self.sim.steps() - steps).unwrap_or(u32::MAX);
        let limit = self.max_cleanup_time() + self.settings.step_time * steps;
        if elapsed > limit {
            self.recorder.fail(
                Kind::Overdue,
                format!("cleanup {when} took {elapsed:?}, longer than {limit:?}"),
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
                    format!("an orphaned key {when}: {node:?} has {key:?}"),
                );
            }
        }
    }

    fn max_cleanup_time(&self) -> Duration {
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
        // Allow for the maximum delay between release retries, plus the retries themselves.
        let mut limit = Duration::from_secs(1) + MS * 10 + messages + frozen;
        // The release is deferred until the minimum hold time or grace period has elapsed.
        limit += *min_hold.max(grace);
        if !self.settings.calls_return() {
            // If a call never returns, cleanup waits until the key is certain to have expired.
            limit += (*ttl * 2 + *grace) * 2 + *node_timeout + Duration::from_millis(200);
        }
        limit + limit / 50
    }
}

/// Wraps a link in a node that refuses releases if the scenario calls for it.
fn node(link: SimLink, client: &SimClient, settings: &Settings) -> FaultyNode<SimLink> {
    let node = FaultyNode::with_runtime(link, client.to_runtime());
    if settings.broken == Some(BrokenAssumption::IgnoredRelease) {
        node.set_rule(|kind, _| match kind {
            RequestKind::Release => Fault::Refuse,
            _ => Fault::None,
        });
    }
    node
}

const MS: Duration = Duration::from_millis(1);
