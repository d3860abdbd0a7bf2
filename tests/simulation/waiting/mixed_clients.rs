//! Clients of different kinds keep one lock busy: with and without notifications, and each with its
//! own settings. After the faults have ended, each must be served again and again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_core::{Lock, LossSignal, Moment, Retry};
use redlock_testkit::{Network, SimClient, SimRandom};

use crate::{
    harness::fleet::{Fleet, MS, SECOND},
    harness::intercepted::WithoutNotifications,
    harness::settings::index,
    operations::run::RunOutcome,
    operations::tracked_hold::LossTimings,
};

pub(crate) const EXPECTED_EVENTS: [&str; 2] =
    ["served after polling", "served after a notification"];

/// The settings of one process.
#[derive(Clone, Copy, Debug)]
struct Kind {
    polls: bool,
    distance: Duration,
    ttl: Duration,
    node_timeout: Duration,
    longest_pause: Duration,
    /// With a timeout, the process has two tasks, so that one of them is always waiting.
    timeout: Option<Duration>,
}

impl Kind {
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

#[derive(Default)]
struct Record {
    served_at: BTreeMap<usize, Moment>,
    holder: Option<LossSignal>,
    violation: Option<String>,
    coverage: BTreeMap<&'static str, u64>,
}

pub(crate) fn run(seed: u64, verbose: bool) -> RunOutcome {
    let fleet = Fleet::with_seed(seed, 1 + seed as usize % 4, MS / 2);
    let sim = &fleet.sim;
    if verbose {
        sim.keep_log();
    }
    let random = sim.random();
    let hold = [50, 50, 300, 1500][index(random, 4)] * MS;
    let kinds: Vec<_> = (0..2 + index(random, 4))
        .map(|_| Kind::draw(random))
        .collect();
    sim.note(format_args!("holds of {hold:?}, {kinds:?}"));
    let record = Arc::new(Mutex::new(Record::default()));
    let start = |(number, kind)| start(&fleet, number, kind, hold, &record);
    let clients: Vec<_> = kinds.iter().copied().enumerate().map(start).collect();
    if random.chance(0.5) {
        disturb(&fleet, &clients);
    }

    // No process gets the lock more than twice before one that has a ticket.
    let round: Duration = kinds.iter().map(|kind| kind.turn(hold)).sum();
    let limit = |kind: &Kind| kind.time_to_join(hold) + round * 2;
    let began = sim.now();
    let end = began.after(kinds.iter().map(limit).max().unwrap() * 3 / 2);
    while sim.now() < end && record.lock().unwrap().violation.is_none() {
        sim.advance(100 * MS);
        let mut record = record.lock().unwrap();
        for (number, kind) in kinds.iter().enumerate() {
            let since = record
                .served_at
                .get(&number)
                .map_or(began, |at| began.max(*at));
            let waited = sim.now().since(since);
            if waited > limit(kind) {
                let violation = format!("process {number} starves for {waited:?}: {kind:?}");
                record.violation.get_or_insert(violation);
            }
        }
    }
    let Record {
        violation,
        coverage,
        ..
    } = std::mem::take(&mut *record.lock().unwrap());
    RunOutcome {
        violation,
        hash: sim.log_hash(),
        steps: sim.steps(),
        coverage,
        loss_timings: LossTimings::default(),
        log: sim.log_lines(),
    }
}

/// Starts a process that asks for the lock again as soon as it has released it.
fn start(
    fleet: &Fleet,
    number: usize,
    kind: Kind,
    hold: Duration,
    record: &Arc<Mutex<Record>>,
) -> SimClient {
    let client = fleet.sim.client();
    let lock = lock_of(fleet, &client, kind);
    let tasks = if kind.timeout.is_some() { 2 } else { 1 };
    for task in 0..tasks {
        let lock = lock.clone();
        let sim = fleet.sim.clone();
        let clock = client.clone();
        let record = Arc::clone(record);
        let work = async move {
            clock.sleep(task * 350 * MS).await;
            loop {
                let Ok(guard) = lock.clone().await else {
                    continue;
                };
                sim.note(format_args!("process {number} is served"));
                {
                    let mut record = record.lock().unwrap();
                    let former = record.holder.replace(guard.loss());
                    if guard.is_valid() && former.is_some_and(|former| former.is_valid()) {
                        record.violation = Some("two processes hold the lock".to_owned());
                    }
                    record.served_at.insert(number, sim.now());
                    let event = EXPECTED_EVENTS[usize::from(!kind.polls)];
                    *record.coverage.entry(event).or_default() += 1;
                }
                clock.sleep(hold).await;
                guard.release().await;
            }
        };
        client.spawn(work).unwrap();
    }
    client
}

fn lock_of(fleet: &Fleet, client: &SimClient, kind: Kind) -> Lock {
    let links = fleet.cluster.links();
    links.iter().for_each(|link| link.distance(kind.distance));
    let builder = if kind.polls {
        fleet.builder_on(links.into_iter().map(WithoutNotifications::on))
    } else {
        fleet.builder_on(links)
    };
    let redlock = builder
        .runtime(client.shared())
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
        lose_request: 0.05,
        lose_reply: 0.05,
        lose_notification: 0.2,
        end_streams: 0.02,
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
