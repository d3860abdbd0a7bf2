//! A permit stays unused for more than a few seconds only while a live caller that came earlier
//! needs it. Callers time out and are cancelled, and processes die. The TTL outlasts the run.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::{Either, select};
use redlock_core::{Error, Guard, Moment, Part, Redlock, Resource};
use redlock_testkit::{MemoryNode, SimClient, SimRuntime};

use crate::harness::{Checks, Fleet, Kind, MS, Recorder, SECOND, Scenario, index, seed_count};

/// A waiter that has died or given up leaves no permit unused for more than a few seconds.
#[test]
fn permits_do_not_idle_behind_waiters() {
    let scenario = Scenario {
        workload: run,
        faults: DEATH_RATE,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(500, 5_000))
        .expect_events(&EXPECTED_EVENTS);
}

const EXPECTED_EVENTS: [&str; 4] = ["served", "timed out", "cancelled", "died"];

/// The gate of a dead process, a reservation for another, and a moment for each later caller.
const LIMIT: Duration = Duration::from_secs(3);
const FOREVER: Duration = Duration::from_secs(1000);
/// The probability that a process dies in one step of the workload.
const DEATH_RATE: f64 = 0.01;
const READERS: usize = 32;

#[derive(Default)]
struct Callers {
    /// The live callers that wait, by the order of their calls.
    waiting: BTreeMap<u64, Call>,
    calls: u64,
    /// The permits that callers hold.
    held: BTreeSet<Resource>,
    dead: BTreeSet<usize>,
}

struct Call {
    process: usize,
    wanted: usize,
    /// The callers up to this number may go first. Processes take turns, so this includes those
    /// that arrived while an earlier caller of this process was waiting.
    behind: u64,
    /// Since when nothing has stood in the way of this caller.
    due_since: Moment,
}

#[derive(Clone)]
struct Process {
    number: usize,
    redlock: Redlock,
    client: SimClient,
    sim: SimRuntime,
    recorder: Recorder,
    /// [`READERS`] stands for a reader-writer lock.
    permits: usize,
    callers: Arc<Mutex<Callers>>,
}

fn run(recorder: &Recorder, death_rate: f64) {
    let fleet = Fleet::on(recorder.sim(), 1 + recorder.seed() as usize % 3, MS);
    let sim = &fleet.sim;
    let random = sim.random();
    let permits = [2, 3, 8, READERS][index(random, 4)];
    let callers = Arc::new(Mutex::new(Callers::default()));
    let start = |number: usize| {
        let client = sim.client();
        let builder = fleet.builder(Duration::ZERO).runtime(client.to_runtime());
        Process {
            number,
            redlock: builder
                .ttl(FOREVER)
                .owner(number.to_string())
                .build()
                .unwrap(),
            client,
            sim: sim.clone(),
            recorder: recorder.clone(),
            permits,
            callers: Arc::clone(&callers),
        }
    };
    let processes: Vec<_> = (0..2 + index(random, 3)).map(start).collect();
    if random.chance(0.7) {
        processes[0].call(1, [FOREVER; 2], FOREVER);
    }
    for _ in 0..150 {
        let process = &processes[index(random, processes.len())];
        if random.chance(death_rate) {
            process.die();
        } else if random.chance(0.15) {
            let mut limits = [FOREVER; 2];
            let wanted = [1, permits][index(random, 2)];
            if wanted > 1 || random.chance(0.3) {
                limits[index(random, 2)] = random.between(MS, 3 * SECOND);
            }
            process.call(wanted, limits, random.between(MS, 300 * MS));
        }
        sim.advance(random.between(MS, 200 * MS));
        let mut callers = callers.lock().unwrap();
        if let Some(message) = callers.check(fleet.nodes(), permits, sim.now()) {
            recorder.fail(Kind::NoProgress, message);
        }
    }
}

impl Process {
    /// Starts a task with a timeout, and a time after which it is cancelled.
    fn call(&self, wanted: usize, [timeout, cancel_after]: [Duration; 2], hold: Duration) {
        let process = self.clone();
        let task = async move {
            let number = process
                .callers()
                .began(process.number, wanted, process.sim.now());
            process.sim.log(format_args!(
                "process {}: call {number} for {wanted}",
                process.number
            ));
            let cancel = process.client.sleep(cancel_after);
            let (guards, event) =
                match select(pin!(process.acquire(wanted, timeout)), pin!(cancel)).await {
                    Either::Left((Ok(guards), _)) => (guards, "served"),
                    Either::Left((Err(Error::TimedOut { .. }), _)) => (Vec::new(), "timed out"),
                    Either::Left((Err(error), _)) => panic!("{error}"),
                    Either::Right(_) => (Vec::new(), "cancelled"),
                };
            process.sim.log(format_args!("call {number}: {event}"));
            process.callers().ended(number);
            process.recorder.saw(event);
            for guard in &guards {
                process.recorder.acquired(process.number, guard);
            }
            let permits = || guards.iter().flat_map(Guard::resources);
            process.callers().held.extend(permits().cloned());
            process.client.sleep(hold).await;
            for permit in permits() {
                process.callers().held.remove(permit);
            }
        };
        self.client.spawn(task).unwrap();
    }

    async fn acquire(&self, wanted: usize, timeout: Duration) -> Result<Vec<Guard>, Error> {
        let lock = self.redlock.rw_lock("r").timeout(timeout);
        match (self.permits, wanted) {
            (READERS, 1) => Ok(vec![lock.read().await?]),
            (READERS, _) => Ok(vec![lock.write().await?]),
            (permits, _) => {
                let semaphore = self.redlock.semaphore("s", permits).timeout(timeout);
                semaphore.acquire_many(wanted).await
            }
        }
    }

    fn die(&self) {
        self.sim.log(format_args!("process {} dies", self.number));
        self.client.freeze(FOREVER);
        let mut callers = self.callers();
        callers.dead.insert(self.number);
        callers
            .waiting
            .retain(|_, call| call.process != self.number);
        self.recorder.saw("died");
    }

    fn callers(&self) -> std::sync::MutexGuard<'_, Callers> {
        self.callers.lock().unwrap()
    }
}

impl Callers {
    fn began(&mut self, process: usize, wanted: usize, now: Moment) -> u64 {
        self.calls += 1;
        let call = Call {
            process,
            wanted,
            behind: self.calls,
            due_since: now,
        };
        self.waiting.insert(self.calls, call);
        self.calls
    }

    fn ended(&mut self, number: u64) {
        let ended = self.waiting.remove(&number).unwrap();
        for (_, later) in self.waiting.range_mut(number..) {
            if later.process == ended.process {
                later.behind = self.calls;
            }
        }
    }

    fn check(&mut self, nodes: &[MemoryNode], permits: usize, now: Moment) -> Option<String> {
        // A permit that a node has granted to a dead process stays until it expires.
        let of_the_dead = nodes.iter().flat_map(MemoryNode::keys).filter(|key| {
            let is_permit = matches!(
                key.resource.as_part(),
                Some((_, Part::Permit(_) | Part::Reader(_)))
            );
            is_permit
                && self
                    .dead
                    .contains(&key.token.owner().unwrap().parse().unwrap())
        });
        let mut taken = self.held.clone();
        taken.extend(of_the_dead.map(|key| key.resource));
        let unused = permits - taken.len();
        let blocked = self.waiting.iter().filter(|(_, call)| call.wanted > unused);
        let first_blocked = blocked.map(|(number, _)| *number).next();
        self.waiting.iter_mut().find_map(|(number, call)| {
            if first_blocked.is_some_and(|blocked| blocked <= call.behind) {
                call.due_since = now;
            }
            let waited = now.duration_since(call.due_since);
            (waited > LIMIT).then(|| {
                format!("call {number} has waited for {waited:?} beside {unused} unused permits")
            })
        })
    }
}
