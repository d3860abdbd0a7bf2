//! Processes at different distances take turns at one lock. Tasks give up and are cancelled, and
//! processes freeze and die. No message is lost.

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

use self::invariants::Turns;
use crate::harness::{
    Checks, Intercepted, Interceptor, Recorder, Scenario, index, seed_count, up_to,
};

/// A free lock is taken within a few round trips, no process gets it more than twice before a
/// queued one, and no error blames nodes that answer in time.
#[test]
fn processes_take_turns() {
    let scenario = Scenario {
        workload: run,
        faults: TurnSettings::draw,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(2_000, 5_000))
        .expect_events(&EXPECTED_EVENTS);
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

/// The settings of one run, drawn from its seed.
#[derive(Debug)]
struct TurnSettings {
    nodes: usize,
    /// The longest latency of a message, without the distance of its process.
    latency: Duration,
    distances: Vec<Duration>,
    tasks: usize,
    longest_hold: Duration,
    /// The probability that a task gives up early.
    gives_up: f64,
    /// How many times a process freezes or dies.
    stops: u64,
}

impl TurnSettings {
    fn draw(random: &SimRandom) -> Self {
        let distance = |_| match random.below(3) {
            0 => random.between(Duration::ZERO, 20 * MS),
            _ => Duration::ZERO,
        };
        Self {
            nodes: 1 + index(random, 5),
            latency: random.between(MS / 20, 2 * MS),
            distances: (0..2 + index(random, 6)).map(distance).collect(),
            tasks: 1 + index(random, 3),
            longest_hold: [MS, 10 * MS, 600 * MS][index(random, 3)],
            gives_up: if random.chance(0.5) { 0.0 } else { 0.3 },
            stops: if random.chance(0.6) {
                0
            } else {
                1 + random.below(4)
            },
        }
    }

    /// About the time in which each process has one turn.
    fn round(&self) -> Duration {
        let turn = |distance: &Duration| self.longest_hold + (self.latency + *distance) * 4;
        self.distances.iter().map(turn).sum()
    }
}

fn run(recorder: &Recorder, draw: fn(&SimRandom) -> TurnSettings) {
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
    let turns = Arc::new(Mutex::new(Turns::new(recorder, &cluster, &settings)));
    let checked = Arc::clone(&turns);
    sim.after_each_step(move || checked.lock().unwrap().check());

    let start = |number| Process::start(&sim, &cluster, &settings, &turns, number);
    let processes: Vec<_> = (0..settings.distances.len()).map(start).collect();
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
                .turns
                .lock()
                .unwrap()
                .stopped(process.number, duration);
            process.client.freeze(duration);
        });
    }
    while !turns.lock().unwrap().is_over() {
        sim.advance(100 * MS);
    }
    sim.advance(2 * NODE_TIMEOUT);
    turns.lock().unwrap().expect_nothing_left();
}

#[derive(Clone)]
struct Process {
    sim: SimRuntime,
    client: SimClient,
    number: usize,
    redlock: Redlock,
    settings: Arc<TurnSettings>,
    turns: Arc<Mutex<Turns>>,
}

impl Process {
    fn start(
        sim: &SimRuntime,
        cluster: &SimCluster,
        settings: &Arc<TurnSettings>,
        turns: &Arc<Mutex<Turns>>,
        number: usize,
    ) -> Self {
        let client = sim.client();
        let node = |(index, link): (usize, SimLink)| {
            link.extra_latency(settings.distances[number]);
            Intercepted {
                link,
                interceptor: ReportAttempts {
                    process: number,
                    is_first: index == 0,
                    turns: Arc::clone(turns),
                },
            }
        };
        let redlock = Redlock::builder()
            .nodes(cluster.links().into_iter().enumerate().map(node))
            .observer(Arc::new(SplitVotes(Arc::clone(turns))))
            .owner(number.to_string())
            .node_timeout(NODE_TIMEOUT)
            .runtime(client.to_runtime())
            .random(Arc::new(SimRandom::new(sim.random().next_u64())))
            .build()
            .expect("the settings are valid");
        let sim = sim.clone();
        let settings = Arc::clone(settings);
        let turns = Arc::clone(turns);
        let process = Self {
            sim,
            client,
            number,
            redlock,
            settings,
            turns,
        };
        for _ in 0..process.settings.tasks {
            let task = process.clone();
            process
                .client
                .spawn(async move { task.work().await })
                .expect("the simulation runs");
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
        self.turns.lock().unwrap().task_ended(self.number);
    }

    async fn call(&self) {
        let random = self.sim.random();
        let mut limit = [FOREVER; 2];
        if random.chance(self.settings.gives_up) {
            limit[index(random, 2)] = random.between(MS / 10, self.settings.round());
        }
        let [timeout, cancel_after] = limit;
        self.turns.lock().unwrap().wait_started(self.number);
        let lock = self.redlock.lock(NAME).timeout(timeout).into_future();
        let result = match select(lock, pin!(self.client.sleep(cancel_after))).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => return self.turns.lock().unwrap().gave_up(self.number, None),
        };
        let guard = match result {
            Ok(guard) => guard,
            Err(error) => {
                return self
                    .turns
                    .lock()
                    .unwrap()
                    .gave_up(self.number, Some(&error));
            }
        };
        self.turns.lock().unwrap().acquired(self.number, &guard);
        self.client
            .sleep(random.between(Duration::ZERO, self.settings.longest_hold))
            .await;
        self.turns.lock().unwrap().released(self.number);
        if random.chance(0.5) {
            guard.release().await;
        }
    }
}

/// Reports the attempts of a process to the invariants.
struct ReportAttempts {
    process: usize,
    /// Each attempt goes to all nodes, so only the first reports it.
    is_first: bool,
    turns: Arc<Mutex<Turns>>,
}

impl Interceptor for ReportAttempts {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        if self.is_first
            && let (Operation::Acquire { .. }, Some(ticket)) = (request.operation, request.ticket)
        {
            self.turns.lock().unwrap().attempted(self.process, ticket);
        }
        link.call(request).await
    }
}

/// Reports attempts that have neither got the lock nor found a holder.
#[derive(Debug)]
struct SplitVotes(Arc<Mutex<Turns>>);

impl Observer for SplitVotes {
    fn event(&self, event: &Event<'_>) {
        if let EventKind::AttemptFinished {
            failure: Some(_),
            holder: None,
            ..
        } = event.kind
        {
            self.0.lock().unwrap().count_hand_over();
        }
    }
}

const NAME: &str = "r";
const CALLS: usize = 4;
const MS: Duration = Duration::from_millis(1);
/// More than eight round trips of the most distant process, as the default would be.
const NODE_TIMEOUT: Duration = Duration::from_millis(400);
const FOREVER: Duration = Duration::from_secs(1_000_000);
