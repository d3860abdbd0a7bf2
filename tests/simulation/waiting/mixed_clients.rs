//! Verifies in the simulator that no client starves when clients with different settings, with and
//! without notifications, contend for one lock. Once the faults are healed, every client must keep
//! getting the lock.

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

/// Every waiter is served, whatever its settings and whether it polls or is notified.
#[test]
#[ignore = "slow"]
fn mixed_clients_do_not_starve() {
    let scenario = Scenario {
        workload: run,
        faults: inject_faults,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(300, 3_000))
        .assert_saw_all(&EXPECTED_EVENTS);
}

const EXPECTED_EVENTS: [&str; 2] = ["served after polling", "served after a notification"];

/// One process's settings.
#[derive(Clone, Copy, Debug)]
struct ClientKind {
    polls: bool,
    extra_latency: Duration,
    ttl: Duration,
    node_timeout: Duration,
    max_retry_delay: Duration,
    /// A process with a timeout runs two tasks, so that one is always waiting.
    timeout: Option<Duration>,
}

impl ClientKind {
    fn draw(random: &SimRandom) -> Self {
        Self {
            polls: random.chance(0.5),
            extra_latency: [0, 0, 5, 15][index(random, 4)] * MS,
            ttl: [1, 2, 3][index(random, 3)] * SECOND,
            node_timeout: [100, 100, 300][index(random, 3)] * MS,
            max_retry_delay: [50, 1000, 1000, 2000][index(random, 4)] * MS,
            timeout: random.chance(0.2).then_some(700 * MS),
        }
    }

    /// Returns the maximum time until the nodes store this process's ticket.
    fn time_to_join(self, hold: Duration) -> Duration {
        // A polling waiter only joins the queue after it has seen two holders.
        SECOND.max(hold) + self.max_retry_delay * 3
    }

    /// Returns how long this process's turn can keep the others waiting.
    fn max_turn_time(self, hold: Duration) -> Duration {
        let claim = if self.polls {
            SECOND
        } else {
            self.node_timeout
        };
        claim + hold
    }
}

/// When each process last acquired the lock.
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

    // No process acquires the lock more than twice ahead of a queued process.
    let round: Duration = kinds.iter().map(|kind| kind.max_turn_time(hold)).sum();
    let limit = |kind: &ClientKind| kind.time_to_join(hold) + round * 2;
    let started_at = sim.now();
    let end = started_at.saturating_add(kinds.iter().map(limit).max().unwrap() * 3 / 2);
    while sim.now() < end && !recorder.has_failed() {
        sim.advance(100 * MS);
        let served_at = served_at.lock().unwrap();
        for (number, kind) in kinds.iter().enumerate() {
            let since = served_at
                .get(&number)
                .map_or(started_at, |at| started_at.max(*at));
            let waited = sim.now().duration_since(since);
            if waited > limit(kind) {
                let violation = format!("process {number} starved for {waited:?}: {kind:?}");
                recorder.fail(Kind::NoProgress, violation);
            }
        }
    }
}

/// Starts a process that acquires and releases the lock in a tight loop.
fn start(
    fleet: &Fleet,
    number: usize,
    kind: ClientKind,
    hold: Duration,
    served_at: &ServedAt,
    recorder: &Recorder,
) -> SimClient {
    let client = fleet.sim.client();
    let lock = build_lock(fleet, &client, kind);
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

fn build_lock(fleet: &Fleet, client: &SimClient, kind: ClientKind) -> Lock {
    let links = fleet.cluster.links();
    links
        .iter()
        .for_each(|link| link.extra_latency(kind.extra_latency));
    let builder = if kind.polls {
        fleet.builder_on(links.into_iter().map(WithoutNotifications::on))
    } else {
        fleet.builder_on(links)
    };
    let redlock = builder
        .runtime(client.to_runtime())
        .ttl(kind.ttl)
        .node_timeout(kind.node_timeout)
        .retry(Retry::exponential(50 * MS, kind.max_retry_delay).unwrap())
        .build()
        .unwrap();
    match kind.timeout {
        Some(timeout) => redlock.lock("r").timeout(timeout),
        None => redlock.lock("r"),
    }
}

/// Drops messages, freezes a process and restarts a node, then waits for any orphaned keys to
/// expire.
fn inject_faults(fleet: &Fleet, clients: &[SimClient]) {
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
