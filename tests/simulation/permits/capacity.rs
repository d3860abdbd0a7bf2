//! Semaphores and reader-writer locks, with all faults of the simulation.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    channel::oneshot,
    future::{Either, join_all, select},
};
use redlock_core::{
    Error, Guard, Lock, LockNode, LossSignal, Moment, NodeError, Operation, Part, Redlock, Renewal,
    Reply, Request, Resource, Retry, Token, Vote,
};
use redlock_testkit::{Network, SimClient, SimCluster, SimLink, SimRandom, SimRuntime};

use crate::{
    harness::faults::schedule,
    harness::intercepted::{Intercepted, Interceptor},
    harness::settings::{Scenario, index},
    operations::run::{RunOutcome, ShutDownOnDrop, clock_rate},
    operations::tracked_hold::LossTimings,
};

/// What the clients of a run share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shared {
    Semaphore,
    RwLock,
}

/// How nodes vote for permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Votes {
    /// Nodes vote for the permit that was requested.
    ForOnePermit,
    /// Nodes vote for any free permit, so clients add up votes for different permits. Some
    /// libraries have this bug.
    ForAnyPermit,
}

pub(crate) fn run_semaphore(seed: u64, verbose: bool) -> RunOutcome {
    run(seed, Shared::Semaphore, Votes::ForOnePermit, verbose)
}

pub(crate) fn run_rw_lock(seed: u64, verbose: bool) -> RunOutcome {
    run(seed, Shared::RwLock, Votes::ForOnePermit, verbose)
}

pub(crate) fn run(seed: u64, shared: Shared, votes: Votes, verbose: bool) -> RunOutcome {
    let sim = SimRuntime::new(seed);
    let _shut_down = ShutDownOnDrop(sim.clone());
    if verbose {
        sim.keep_log();
    }
    let random = sim.random();
    let permits = 1 + index(random, 5);
    // Higher seeds are short runs, so that there can be many: one task more than permits, and one
    // round.
    let is_long = seed < 20_000;
    let tasks = match shared {
        _ if is_long => 3 + index(random, 18),
        Shared::Semaphore => 3.max(permits + 1),
        Shared::RwLock => 3,
    };
    let rounds = if is_long { 2 } else { 1 };
    // Some tasks share a process.
    let processes = 1 + index(random, tasks);
    let scenario = Scenario::valid(random);
    let horizon = scenario.horizon * rounds / 2;
    let scenario = Scenario {
        clients: processes,
        horizon,
        leases: false,
        min_hold: Duration::ZERO,
        ..scenario
    };
    if verbose {
        sim.note(format_args!(
            "{tasks} tasks share a {shared:?} with {permits} permits: {scenario:?}"
        ));
    }
    sim.step_time(scenario.step_time);
    sim.stalls(scenario.stalls, scenario.ttl / 4);
    let cluster = SimCluster::new(&sim, scenario.nodes);
    cluster.network(scenario.network);
    for node in cluster.nodes() {
        node.clock_rate(clock_rate(random, scenario.clock_error));
    }
    let clients: Vec<(SimClient, Vec<SimLink>)> = (0..processes)
        .map(|_| (sim.client(), cluster.links()))
        .collect();
    let faults_are_over = Arc::<AtomicBool>::default();
    schedule(&sim, &scenario, &cluster, &clients, &faults_are_over);
    let holders = Arc::new(Holders {
        sim: sim.clone(),
        shared,
        permits,
        state: Mutex::default(),
    });
    let redlocks: Vec<Redlock> = clients
        .iter()
        .map(|(client, links)| {
            client.clock_rate(clock_rate(random, scenario.clock_error));
            let given = |link: SimLink| Intercepted {
                link,
                interceptor: PermitVoting {
                    votes,
                    permits,
                    given: Mutex::default(),
                },
            };
            scenario
                .redlock(client)
                .nodes(links.iter().cloned().map(given))
                .random(Arc::new(SimRandom::new(random.number())))
                .build()
                .expect("the scenario is valid")
        })
        .collect();
    let tasks: Vec<Task> = (0..tasks)
        .map(|number| Task {
            sim: sim.clone(),
            client: clients[number % processes].0.clone(),
            number,
            redlock: redlocks[number % processes].clone(),
            holders: Arc::clone(&holders),
            ttl: scenario.ttl,
        })
        .collect();
    let horizon = sim.now().after(scenario.horizon);
    sim.block_on(async {
        let alarm = holders.alarm();
        let to_end = async {
            for_each(
                &tasks,
                |task| async move { task.work(rounds, horizon).await },
            )
            .await;
            if votes == Votes::ForAnyPermit {
                return;
            }
            faults_are_over.store(true, Ordering::Relaxed);
            sim.stalls(0.0, Duration::ZERO);
            sim.step_time(Duration::ZERO);
            cluster.heal();
            // Keep the latency below even the shortest node timeout.
            let longest_latency = (scenario.node_timeout / 4).min(scenario.ttl / 100);
            let shortest_latency = longest_latency / 10;
            cluster.network(Network {
                shortest_latency,
                longest_latency,
                ..Network::default()
            });
            clients
                .iter()
                .flat_map(|(_, links)| links)
                .for_each(SimLink::mend);
            if is_long || seed.is_multiple_of(10) {
                for_each(&tasks, |task| async move { task.last_round().await }).await;
            }
            join_all(redlocks.iter().map(Redlock::settled)).await;
            let keys = || cluster.nodes().iter().flat_map(|node| node.keys());
            let is_gate =
                |name: &Resource| matches!(name.as_part(), Some((_, Part::Gate | Part::RwGate)));
            if scenario.cleanup_is_complete() && keys().any(|key| !is_gate(&key.resource)) {
                holders.fail("the key of a permit is left".to_owned());
            }
            if !scenario.cleanup_is_complete_with(scenario.ttl.min(GATE_TTL)) {
                // Wait for the remaining keys to expire.
                let expiry = scenario.network.longest_spike + scenario.ttl * 3 + scenario.grace;
                sim.sleep(expiry + expiry / 50).await;
            }
            let left = keys().count();
            if left > 0 {
                holders.fail(format!("{left} keys are left"));
            }
        };
        select(Box::pin(to_end), alarm).await;
    });
    let State {
        violation,
        coverage,
        ..
    } = std::mem::take(&mut *holders.state());
    let hash = sim.log_hash();
    let steps = sim.steps();
    let log = sim.log_lines();
    RunOutcome {
        violation,
        hash,
        steps,
        coverage,
        loss_timings: LossTimings::default(),
        log,
    }
}

/// Runs `work` for all tasks at the same time.
async fn for_each<F>(tasks: &[Task], work: impl Fn(Task) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let ends = tasks.iter().map(|task| {
        let (end, ended) = oneshot::channel::<()>();
        let work = work(task.clone());
        let work = async move {
            work.await;
            drop(end);
        };
        task.client.spawn(work).expect("the simulation runs");
        ended
    });
    join_all(ends.collect::<Vec<_>>()).await;
}

/// The holders of permits, according to their guards.
struct Holders {
    sim: SimRuntime,
    shared: Shared,
    permits: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    holds: BTreeMap<u64, Hold>,
    holds_so_far: u64,
    violation: Option<String>,
    alarm: Option<oneshot::Sender<()>>,
    coverage: BTreeMap<&'static str, u64>,
}

struct Hold {
    task: usize,
    is_writer: bool,
    permit: LossSignal,
}

impl Holders {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no other user panics")
    }

    fn saw(&self, event: &'static str) {
        *self.state().coverage.entry(event).or_default() += 1;
    }

    fn fail(&self, violation: String) {
        let mut state = self.state();
        state.violation.get_or_insert(violation);
        // Ends the run.
        state.alarm = None;
    }

    /// Completes at the first violation.
    fn alarm(&self) -> oneshot::Receiver<()> {
        let (sender, alarm) = oneshot::channel();
        self.state().alarm = Some(sender);
        alarm
    }

    /// Records a permit, and checks the limit. Checking here is enough, because an expired permit
    /// never becomes valid again.
    fn add(&self, task: usize, guard: &Guard, is_writer: bool) -> u64 {
        let (number, violation) = self.sim.at_once(|| {
            let mut state = self.state();
            state.holds_so_far += 1;
            let number = state.holds_so_far;
            state.holds.insert(
                number,
                Hold {
                    task,
                    is_writer,
                    permit: guard.loss(),
                },
            );
            let valid = state.holds.values().filter(|hold| hold.permit.is_valid());
            let valid: Vec<&Hold> = valid.collect();
            let tasks = || valid.iter().map(|hold| hold.task).collect::<Vec<_>>();
            let violation = match self.shared {
                Shared::Semaphore if valid.len() > self.permits => {
                    Some(format!("tasks {:?} hold {} permits", tasks(), self.permits))
                }
                Shared::RwLock if valid.len() > 1 && valid.iter().any(|hold| hold.is_writer) => {
                    Some(format!(
                        "tasks {:?} are in at the same time as a writer",
                        tasks()
                    ))
                }
                _ => None,
            };
            (number, violation)
        });
        if let Some(violation) = violation {
            self.fail(format!("{violation}, {:?}", self.sim.now()));
        }
        number
    }

    fn remove(&self, number: u64) {
        let hold = self.state().holds.remove(&number);
        drop(hold);
    }
}

#[derive(Clone)]
struct Task {
    sim: SimRuntime,
    client: SimClient,
    number: usize,
    redlock: Redlock,
    holders: Arc<Holders>,
    ttl: Duration,
}

impl Task {
    fn random(&self) -> &SimRandom {
        self.sim.random()
    }

    fn up_to(&self, longest: Duration) -> Duration {
        self.random().between(Duration::ZERO, longest)
    }

    async fn work(&self, rounds: u32, horizon: Moment) {
        for _ in 0..rounds {
            self.client.sleep(self.up_to(self.ttl / 2)).await;
            if self.sim.now() >= horizon {
                break;
            }
            self.round().await;
        }
    }

    async fn round(&self) {
        let timeout = self.up_to(self.ttl * 2);
        let is_alone = self.random().chance(0.2);
        let tries = self.random().chance(0.3);
        let acquire = self.acquire(|lock| lock.timeout(timeout), is_alone, tries);
        let cancel_after = if self.random().chance(0.2) {
            self.up_to(self.ttl)
        } else {
            self.ttl * 1000
        };
        let acquired = match select(Box::pin(acquire), self.client.sleep(cancel_after)).await {
            Either::Left((acquired, _)) => acquired,
            Either::Right(_) => return self.holders.saw("cancelled"),
        };
        match acquired {
            Ok(guards) if guards.is_empty() => self.holders.saw("none free"),
            Ok(guards) => self.hold(guards, is_alone).await,
            Err(error) => self.holders.saw(match error {
                Error::Contended(_) => "contended",
                Error::TimedOut { .. } => "timed out",
                Error::Unavailable(_) => "unavailable",
                Error::TooSlow(_) => "too slow",
                other => {
                    self.holders
                        .fail(format!("the error of task {} was {other}", self.number));
                    "other"
                }
            }),
        }
    }

    /// Acquires one permit, or all of them.
    async fn acquire(
        &self,
        settings: impl Fn(Lock) -> Lock,
        is_alone: bool,
        tries: bool,
    ) -> Result<Vec<Guard>, Error> {
        let one = |guard| vec![guard];
        let maybe = |guard: Option<Guard>| guard.into_iter().collect();
        match self.holders.shared {
            Shared::Semaphore => {
                let semaphore = self
                    .redlock
                    .semaphore("s", self.holders.permits)
                    .locked(settings);
                match (is_alone, tries) {
                    (true, _) => semaphore.acquire_many(self.holders.permits).await,
                    (false, true) => semaphore.try_acquire().await.map(maybe),
                    (false, false) => semaphore.acquire().await.map(one),
                }
            }
            Shared::RwLock => {
                let lock = self.redlock.rw_lock("s").locked(settings);
                match (is_alone, tries) {
                    (true, true) => lock.try_write().await.map(maybe),
                    (true, false) => lock.write().await.map(one),
                    (false, true) => lock.try_read().await.map(maybe),
                    (false, false) => lock.read().await.map(one),
                }
            }
        }
    }

    async fn hold(&self, guards: Vec<Guard>, is_alone: bool) {
        self.holders.saw(if is_alone {
            "all acquired"
        } else {
            "one acquired"
        });
        let add = |guard| self.holders.add(self.number, guard, is_alone);
        let numbers: Vec<u64> = guards.iter().map(add).collect();
        self.client.sleep(self.up_to(self.ttl)).await;
        for (mut guard, number) in guards.into_iter().zip(numbers) {
            match self.random().below(4) {
                0 => drop(guard),
                1 => {
                    let extended = guard.extend(self.ttl).await;
                    self.holders.saw(if extended.is_ok() {
                        "extended"
                    } else {
                        "not extended"
                    });
                    self.client.sleep(self.up_to(self.ttl / 4)).await;
                    drop(guard);
                }
                _ => {
                    let released = guard.release().await.is_released();
                    self.holders.saw(if released {
                        "released"
                    } else {
                        "released too late"
                    });
                }
            }
            self.holders.remove(number);
        }
    }

    /// After the faults have ended, every task must be able to acquire one permit, and then all
    /// permits.
    async fn last_round(&self) {
        // Without renewal, a task that waits for all permits would lose the first ones.
        let patient = |lock: Lock| {
            lock.retry(Retry::default().unlimited())
                .renewal(Renewal::default())
                .timeout(ENOUGH_FOR_ALL)
        };
        for is_alone in [false, self.number == 0] {
            match self.acquire(patient, is_alone, false).await {
                Ok(guards) => {
                    let add = |guard| self.holders.add(self.number, guard, is_alone);
                    let numbers: Vec<u64> = guards.iter().map(add).collect();
                    self.client.sleep(self.ttl / 10).await;
                    drop(guards);
                    numbers
                        .into_iter()
                        .for_each(|number| self.holders.remove(number));
                }
                Err(error) => {
                    let number = self.number;
                    self.holders
                        .fail(format!("task {number} makes no progress: {error}"));
                }
            }
        }
    }
}

/// Makes a node vote as [`Votes`] describes.
struct PermitVoting {
    votes: Votes,
    permits: usize,
    /// The permits that a node gave instead of the requested ones.
    given: Mutex<BTreeMap<Token, Resource>>,
}

impl Interceptor for PermitVoting {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let request_for = |permit: Resource| Request {
            resources: permit.into(),
            ..request.clone()
        };
        if self.votes == Votes::ForOnePermit || !request.resource().as_str().contains(":permit:") {
            return link.call(request).await;
        }
        if let Operation::Acquire { .. } = request.operation {
            let mut reply = link.call(request).await?;
            for permit in 0..self.permits {
                if matches!(reply.vote, Vote::Granted { .. }) {
                    break;
                }
                let permit = Resource::new(format!("s#redlocks:permit:{permit}")).expect("a name");
                reply = link.call(&request_for(permit.clone())).await?;
                self.given
                    .lock()
                    .expect("nobody panics")
                    .insert(request.token.clone(), permit);
            }
            return Ok(reply);
        }
        let given = self
            .given
            .lock()
            .expect("nobody panics")
            .get(&request.token)
            .cloned();
        match given {
            Some(permit) => link.call(&request_for(permit)).await,
            None => link.call(request).await,
        }
    }
}

/// Enough for all tasks to hold a permit one after the other.
const ENOUGH_FOR_ALL: Duration = Duration::from_secs(3600);

/// Events that must occur at least once in a thousand seeds.
pub(crate) const EXPECTED_EVENTS: [&str; 10] = [
    "all acquired",
    "cancelled",
    "extended",
    "none free",
    "not extended",
    "one acquired",
    "released",
    "released too late",
    "timed out",
    "unavailable",
];

/// The clean-up of a gate ends earlier than that of a permit, because its keys do.
const GATE_TTL: Duration = Duration::from_millis(1500);
