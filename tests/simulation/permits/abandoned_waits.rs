//! Verifies in the simulator that abandoned waits don't leave permits idle.
//!
//! A permit may only go unused for more than a few seconds if an earlier, live caller needs it.
//! Callers time out or are cancelled, and processes crash. The TTL is longer than the run.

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

/// A waiter that crashes or gives up leaves permits idle for a few seconds at most.
#[test]
fn abandoned_waits_do_not_leave_permits_idle() {
    let scenario = Scenario {
        workload: run,
        faults: CRASH_RATE,
        checks: Checks::All,
    };
    scenario
        .run(seed_count(500, 5_000))
        .assert_saw_all(&EXPECTED_EVENTS);
}

const EXPECTED_EVENTS: [&str; 4] = ["served", "timed out", "cancelled", "died"];

/// Allows for one crashed process's gate, another's reservation, and a short delay for each later
/// caller.
const MAX_IDLE_TIME: Duration = Duration::from_secs(3);
const FOREVER: Duration = Duration::from_secs(1000);
/// The probability that a process crashes in each workload step.
const CRASH_RATE: f64 = 0.01;
const READERS: usize = 32;

#[derive(Default)]
struct Callers {
    /// Live callers that are still waiting, in call order.
    waiting: BTreeMap<u64, Call>,
    calls: u64,
    /// The permits currently held.
    held: BTreeSet<Resource>,
    crashed: BTreeSet<usize>,
}

struct Call {
    process: usize,
    wanted: usize,
    /// Calls up to this number may be served first. The queue is fair between processes, so that
    /// includes calls made while an earlier caller in this process was waiting.
    behind: u64,
    /// When this caller was last blocked for a legitimate reason.
    due_since: Moment,
}

#[derive(Clone)]
struct Process {
    number: usize,
    redlock: Redlock,
    client: SimClient,
    sim: SimRuntime,
    recorder: Recorder,
    /// The number of permits, or [`READERS`] for a reader-writer lock.
    permits: usize,
    callers: Arc<Mutex<Callers>>,
}

fn run(recorder: &Recorder, crash_rate: f64) {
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
        if random.chance(crash_rate) {
            process.crash();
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
        if let Some(message) = callers.find_violation(fleet.nodes(), permits, sim.now()) {
            recorder.fail(Kind::NoProgress, message);
        }
    }
}

impl Process {
    /// Spawns a task that acquires `wanted` permits, unless it times out or is cancelled first.
    fn call(&self, wanted: usize, [timeout, cancel_after]: [Duration; 2], hold: Duration) {
        let process = self.clone();
        let task = async move {
            let number = process
                .callers()
                .started(process.number, wanted, process.sim.now());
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
            process.callers().finished(number);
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

    fn crash(&self) {
        self.sim.log(format_args!("process {} dies", self.number));
        self.client.freeze(FOREVER);
        let mut callers = self.callers();
        callers.crashed.insert(self.number);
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
    fn started(&mut self, process: usize, wanted: usize, now: Moment) -> u64 {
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

    fn finished(&mut self, number: u64) {
        let finished = self.waiting.remove(&number).unwrap();
        for (_, later) in self.waiting.range_mut(number..) {
            if later.process == finished.process {
                later.behind = self.calls;
            }
        }
    }

    fn find_violation(
        &mut self,
        nodes: &[MemoryNode],
        permits: usize,
        now: Moment,
    ) -> Option<String> {
        // A permit granted to a crashed process is unavailable until it expires.
        let orphaned = nodes.iter().flat_map(MemoryNode::keys).filter(|key| {
            let is_permit = matches!(
                key.resource.as_part(),
                Some((_, Part::Permit(_) | Part::Reader(_)))
            );
            is_permit
                && self
                    .crashed
                    .contains(&key.token.owner().unwrap().parse().unwrap())
        });
        let mut taken = self.held.clone();
        taken.extend(orphaned.map(|key| key.resource));
        let unused = permits - taken.len();
        let blocked = self.waiting.iter().filter(|(_, call)| call.wanted > unused);
        let first_blocked = blocked.map(|(number, _)| *number).next();
        self.waiting.iter_mut().find_map(|(number, call)| {
            if first_blocked.is_some_and(|blocked| blocked <= call.behind) {
                call.due_since = now;
            }
            let waited = now.duration_since(call.due_since);
            (waited > MAX_IDLE_TIME)
                .then(|| format!("call {number} waited {waited:?} despite {unused} unused permits"))
        })
    }
}
