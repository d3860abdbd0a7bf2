//! Verifies FIFO fairness between simulated processes that contend for one lock at different
//! latencies. Tasks time out or are cancelled, and processes freeze or crash, but no messages are
//! lost.

mod invariants;

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::{Either, select};
use redlock_core::{
    Event, EventKind, LockNode, NodeError, Observer, Operation, Redlock, Reply, Request,
};
use redlock_testkit::{Network, SimClient, SimCluster, SimLink, SimRandom, SimRuntime};

use self::invariants::FairnessInvariants;
use crate::harness::{
    Checks, Intercepted, Interceptor, Recorder, Scenario, index, seed_count, up_to,
};

/// A free lock is acquired within a few round trips, no process overtakes a queued process more
/// than twice, and errors never blame nodes that responded in time.
#[test]
fn lock_is_fair_between_processes() {
    let scenario = Scenario {
        workload: run,
        faults: FairnessSettings::draw,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(2_000, 5_000))
        .assert_saw_all(&EXPECTED_EVENTS);
}

/// Events that must occur at least once in a thousand seeds.
const EXPECTED_EVENTS: [&str; 7] = [
    "acquired",
    "cancelled",
    "died",
    "frozen",
    "queued",
    "served from the queue",
    "timed out",
];

/// The settings for one run, derived from its seed.
#[derive(Debug)]
struct FairnessSettings {
    nodes: usize,
    /// The maximum message latency, excluding each process's extra latency.
    latency: Duration,
    extra_latencies: Vec<Duration>,
    tasks: usize,
    max_hold: Duration,
    /// The probability that a task gives up early.
    give_up_chance: f64,
    /// How many process freezes or crashes to inject.
    stops: u64,
}

impl FairnessSettings {
    fn draw(random: &SimRandom) -> Self {
        let extra_latency = |_| match random.below(3) {
            0 => random.between(Duration::ZERO, 20 * MS),
            _ => Duration::ZERO,
        };
        Self {
            nodes: 1 + index(random, 5),
            latency: random.between(MS / 20, 2 * MS),
            extra_latencies: (0..2 + index(random, 6)).map(extra_latency).collect(),
            tasks: 1 + index(random, 3),
            max_hold: [MS, 10 * MS, 600 * MS][index(random, 3)],
            give_up_chance: if random.chance(0.5) { 0.0 } else { 0.3 },
            stops: if random.chance(0.6) {
                0
            } else {
                1 + random.below(4)
            },
        }
    }

    /// Returns roughly how long it takes for every process to hold the lock once.
    fn round(&self) -> Duration {
        let turn = |extra_latency: &Duration| self.max_hold + (self.latency + *extra_latency) * 4;
        self.extra_latencies.iter().map(turn).sum()
    }
}

fn run(recorder: &Recorder, draw: fn(&SimRandom) -> FairnessSettings) {
    let sim = recorder.sim().clone();
    let random = sim.random();
    let settings = Arc::new(draw(random));
    sim.log(format_args!("{settings:?}"));
    let cluster = SimCluster::new(&sim, settings.nodes);
    cluster.network(Network {
        min_latency: settings.latency / up_to(random, 4),
        max_latency: settings.latency,
        ..Network::default()
    });
    let invariants = Arc::new(Mutex::new(FairnessInvariants::new(
        recorder, &cluster, &settings,
    )));
    let hook = Arc::clone(&invariants);
    sim.after_each_step(move || hook.lock().unwrap().check());

    let start = |number| Process::start(&sim, &cluster, &settings, &invariants, number);
    let processes: Vec<_> = (0..settings.extra_latencies.len()).map(start).collect();
    for _ in 0..settings.stops {
        let process = processes[index(random, processes.len())].clone();
        let duration = if random.chance(0.5) {
            FOREVER
        } else {
            random.between(MS, 1000 * MS)
        };
        let moment = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, settings.round() * 3));
        sim.at(moment, move || {
            process
                .invariants
                .lock()
                .unwrap()
                .stopped(process.number, duration);
            process.client.freeze(duration);
        });
    }
    while !invariants.lock().unwrap().is_over() {
        sim.advance(100 * MS);
    }
    sim.advance(2 * NODE_TIMEOUT);
    invariants.lock().unwrap().assert_no_leftovers();
}

#[derive(Clone)]
struct Process {
    sim: SimRuntime,
    client: SimClient,
    number: usize,
    redlock: Redlock,
    settings: Arc<FairnessSettings>,
    invariants: Arc<Mutex<FairnessInvariants>>,
}

impl Process {
    fn start(
        sim: &SimRuntime,
        cluster: &SimCluster,
        settings: &Arc<FairnessSettings>,
        invariants: &Arc<Mutex<FairnessInvariants>>,
        number: usize,
    ) -> Self {
        let client = sim.client();
        let node = |(index, link): (usize, SimLink)| {
            link.extra_latency(settings.extra_latencies[number]);
            Intercepted {
                link,
                interceptor: ReportAttempts {
                    process: number,
                    is_first: index == 0,
                    invariants: Arc::clone(invariants),
                },
            }
        };
        let redlock = Redlock::builder()
            .nodes(cluster.links().into_iter().enumerate().map(node))
            .observer(Arc::new(SplitVotes(Arc::clone(invariants))))
            .owner(number.to_string())
            .node_timeout(NODE_TIMEOUT)
            .runtime(client.to_runtime())
            .random(Arc::new(SimRandom::new(sim.random().next_u64())))
            .build()
            .expect("valid settings");
        let sim = sim.clone();
        let settings = Arc::clone(settings);
        let invariants = Arc::clone(invariants);
        let process = Self {
            sim,
            client,
            number,
            redlock,
            settings,
            invariants,
        };
        for _ in 0..process.settings.tasks {
            let task = process.clone();
            process
                .client
                .spawn(async move { task.work().await })
                .expect("the simulation should be running");
        }
        process
    }

    async fn work(&self) {
        let random = self.sim.random();
        for _ in 0..CALLS {
            if random.chance(0.5) {
                self.client
                    .sleep(random.between(Duration::ZERO, self.settings.round()))
                    .await;
            }
            self.call().await;
        }
        self.invariants.lock().unwrap().task_finished(self.number);
    }

    async fn call(&self) {
        let random = self.sim.random();
        let mut limit = [FOREVER; 2];
        if random.chance(self.settings.give_up_chance) {
            limit[index(random, 2)] = random.between(MS / 10, self.settings.round());
        }
        let [timeout, cancel_after] = limit;
        self.invariants.lock().unwrap().wait_started(self.number);
        let lock = self.redlock.lock(NAME).timeout(timeout).into_future();
        let result = match select(lock, pin!(self.client.sleep(cancel_after))).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => return self.invariants.lock().unwrap().gave_up(self.number, None),
        };
        let guard = match result {
            Ok(guard) => guard,
            Err(error) => {
                return self
                    .invariants
                    .lock()
                    .unwrap()
                    .gave_up(self.number, Some(&error));
            }
        };
        self.invariants
            .lock()
            .unwrap()
            .acquired(self.number, &guard);
        self.client
            .sleep(random.between(Duration::ZERO, self.settings.max_hold))
            .await;
        self.invariants.lock().unwrap().released(self.number);
        if random.chance(0.5) {
            guard.release().await;
        }
    }
}

/// Reports a process's attempts to the invariant checker.
struct ReportAttempts {
    process: usize,
    /// Whether this is the first node. Attempts go to every node, so only the first reports them.
    is_first: bool,
    invariants: Arc<Mutex<FairnessInvariants>>,
}

impl Interceptor for ReportAttempts {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        if self.is_first
            && let (Operation::Acquire { .. }, Some(ticket)) = (request.operation, request.ticket)
        {
            self.invariants
                .lock()
                .unwrap()
                .attempted(self.process, ticket);
        }
        link.call(request).await
    }
}

/// Reports attempts that neither acquired the lock nor found a holder.
#[derive(Debug)]
struct SplitVotes(Arc<Mutex<FairnessInvariants>>);

impl Observer for SplitVotes {
    fn event(&self, event: &Event<'_>) {
        if let EventKind::AttemptFinished {
            failure: Some(_),
            holder: None,
            ..
        } = event.kind
        {
            self.0.lock().unwrap().count_handoff();
        }
    }
}

const NAME: &str = "r";
const CALLS: usize = 4;
const MS: Duration = Duration::from_millis(1);
/// Like the default, this allows the slowest process more than eight round trips.
const NODE_TIMEOUT: Duration = Duration::from_millis(400);
const FOREVER: Duration = Duration::from_secs(1_000_000);
