//! Clients of different kinds keep one lock busy: with and without notifications, and each with its
//! own settings. After the faults have ended, each must be served again and again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{Lock, Moment, Retry};
use redlock_testkit::{Network, SimClient, SimRandom};

use crate::harness::{
    Checks, Fleet, Kind, MS, Recorder, SECOND, Scenario, WithoutNotifications, index, seed_count,
};

/// Waiters with and without notifications, and with different settings, are all served.
#[test]
#[ignore = "slow"]
fn clients_of_different_kinds_are_served() {
    let scenario = Scenario {
        workload: run,
        faults: disturb,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(300, 3_000))
        .expect_events(&EXPECTED_EVENTS);
}

const EXPECTED_EVENTS: [&str; 2] = ["served after polling", "served after a notification"];

/// The settings of one process.
#[derive(Clone, Copy, Debug)]
struct ClientKind {
    polls: bool,
    distance: Duration,
    ttl: Duration,
    node_timeout: Duration,
    longest_pause: Duration,
    /// With a timeout, the process has two tasks, so that one of them is always waiting.
    timeout: Option<Duration>,
}

impl ClientKind {
    fn draw(random: &SimRandom) -> Self {
        Self {
            polls: random.chance(0.5),
            distance: [0, 0, 5, 15][index(random, 4)] * MS,
            ttl: [1, 2, 3][index(random, 3)] * SECOND,
            node_timeout: [100, 100, 300][index(random, 3)] * MS,
            longest_pause: [50, 1000, 1000, 2000][index(random, 4)] * MS,
            timeout: random.chance(0.2).then_some(700 * MS),
        }
    }

    /// The longest time until the nodes store the ticket of the process.
    fn time_to_join(self, hold: Duration) -> Duration {
        // A waiter that polls must also have seen two holders.
        SECOND.max(hold) + self.longest_pause * 3
    }

    /// The longest time for which a turn of the process keeps others waiting.
    fn turn(self, hold: Duration) -> Duration {
        let claim = if self.polls {
            SECOND
        } else {
            self.node_timeout
        };
        claim + hold
    }
}

/// When each process last got the lock.
type ServedAt = Arc<Mutex<BTreeMap<usize, Moment>>>;

fn run(recorder: &Recorder, faults: fn(&Fleet, &[SimClient])) {
    let fleet = Fleet::on(recorder.sim(), 1 + recorder.seed() as usize % 4, MS / 2);
    let sim = &fleet.sim;
    let random = sim.random();
    let hold = [50, 50, 300, 1500][index(random, 4)] * MS;
    let kinds: Vec<_> = (0..2 + index(random, 4))
        .map(|_| ClientKind::draw(random))
        .collect();
    sim.log(format_args!("holds of {hold:?}, {kinds:?}"));
    let served_at = ServedAt::default();
    let start = |(number, kind)| start(&fleet, number, kind, hold, &served_at, recorder);
    let clients: Vec<_> = kinds.iter().copied().enumerate().map(start).collect();
    if random.chance(0.5) {
        faults(&fleet, &clients);
    }

    // No process gets the lock more than twice before one that has a ticket.
    let round: Duration = kinds.iter().map(|kind| kind.turn(hold)).sum();
    let limit = |kind: &ClientKind| kind.time_to_join(hold) + round * 2;
    let began = sim.now();
    let end = began.saturating_add(kinds.iter().map(limit).max().unwrap() * 3 / 2);
    while sim.now() < end && !recorder.has_failed() {
        sim.advance(100 * MS);
        let served_at = served_at.lock().unwrap();
        for (number, kind) in kinds.iter().enumerate() {
            let since = served_at.get(&number).map_or(began, |at| began.max(*at));
            let waited = sim.now().duration_since(since);
            if waited > limit(kind) {
                let violation = format!("process {number} starves for {waited:?}: {kind:?}");
                recorder.fail(Kind::NoProgress, violation);
            }
        }
    }
}

/// Starts a process that asks for the lock again as soon as it has released it.
fn start(
    fleet: &Fleet,
    number: usize,
    kind: ClientKind,
    hold: Duration,
    served_at: &ServedAt,
    recorder: &Recorder,
) -> SimClient {
    let client = fleet.sim.client();
    let lock = lock_of(fleet, &client, kind);
    let tasks = if kind.timeout.is_some() { 2 } else { 1 };
    for task in 0..tasks {
        let lock = lock.clone();
        let sim = fleet.sim.clone();
        let clock = client.clone();
        let served_at = Arc::clone(served_at);
        let recorder = recorder.clone();
        let work = async move {
            clock.sleep(task * 350 * MS).await;
            loop {
                let Ok(guard) = lock.clone().await else {
                    continue;
                };
                sim.log(format_args!("process {number} is served"));
                recorder.acquired(number, &guard);
                recorder.saw(EXPECTED_EVENTS[usize::from(!kind.polls)]);
                served_at.lock().unwrap().insert(number, sim.now());
                clock.sleep(hold).await;
                recorder.release(guard).await;
            }
        };
        client.spawn(work).unwrap();
    }
    client
}

fn lock_of(fleet: &Fleet, client: &SimClient, kind: ClientKind) -> Lock {
    let links = fleet.cluster.links();
    links
        .iter()
        .for_each(|link| link.extra_latency(kind.distance));
    let builder = if kind.polls {
        fleet.builder_on(links.into_iter().map(WithoutNotifications::on))
    } else {
        fleet.builder_on(links)
    };
    let redlock = builder
        .runtime(client.to_runtime())
        .ttl(kind.ttl)
        .node_timeout(kind.node_timeout)
        .retry(Retry::exponential(50 * MS, kind.longest_pause).unwrap())
        .build()
        .unwrap();
    match kind.timeout {
        Some(timeout) => redlock.lock("r").timeout(timeout),
        None => redlock.lock("r"),
    }
}

/// Loses messages, freezes a process and restarts a node. Returns when the keys that this has left
/// behind have expired.
fn disturb(fleet: &Fleet, clients: &[SimClient]) {
    let random = fleet.sim.random();
    fleet.cluster.network(Network {
        drop_request: 0.05,
        drop_reply: 0.05,
        drop_notification: 0.2,
        close_subscriptions: 0.02,
        ..Network::default()
    });
    fleet.sim.advance(random.between(SECOND, 2 * SECOND));
    clients[index(random, clients.len())].freeze(random.between(MS, 2 * SECOND));
    let node = &fleet.nodes()[index(random, fleet.nodes().len())];
    node.crash();
    fleet.sim.advance(random.between(MS, SECOND));
    fleet.cluster.heal();
    node.restart();
    fleet.sim.advance(5 * SECOND);
}
