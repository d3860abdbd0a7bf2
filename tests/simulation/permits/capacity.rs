//! Verifies semaphore capacity and reader-writer lock exclusion under random network, node and
//! client faults in the simulator.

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
use redlock_core::{Error, Guard, Lock, Moment, Part, Redlock, Renewal, Resource, Retry};
use redlock_testkit::{Network, SimClient, SimCluster, SimLink, SimRandom, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use super::voting::{PermitVoting, Votes};
use crate::harness::{
    Access, Checks, Intercepted, Kind, Recorder, Scenario, Settings, clock_rate, index, schedule,
    seed_count,
};

/// There are never more holders than permits, and every client eventually acquires one.
#[test]
fn semaphore_never_exceeds_capacity() {
    assert_invariants(Primitive::Semaphore, Length::Long, seed_count(30, 30));
}

#[test]
#[ignore = "slow"]
fn semaphore_never_exceeds_capacity_in_many_seeds() {
    assert_invariants(
        Primitive::Semaphore,
        Length::Long,
        seed_count(7_000, 20_000),
    );
}

#[test]
fn semaphore_never_exceeds_capacity_in_short_runs() {
    assert_invariants(Primitive::Semaphore, Length::Short, seed_count(300, 80_000));
}

/// A writer always has exclusive access, and neither readers nor writers starve.
#[test]
fn write_lock_is_exclusive() {
    assert_invariants(Primitive::RwLock, Length::Long, seed_count(30, 30));
}

#[test]
#[ignore = "slow"]
fn write_lock_is_exclusive_in_many_seeds() {
    assert_invariants(Primitive::RwLock, Length::Long, seed_count(2_000, 20_000));
}

#[test]
fn write_lock_is_exclusive_in_short_runs() {
    assert_invariants(Primitive::RwLock, Length::Short, seed_count(300, 80_000));
}

#[test]
fn permits_work_without_notifications() {
    for primitive in [Primitive::Semaphore, Primitive::RwLock] {
        let scenario = Scenario {
            workload: |recorder, votes| run(recorder, primitive, Length::Long, votes),
            faults: Votes::WithoutNotifications,
            checks: Checks::All,
        };
        scenario
            .run(seed_count(500, 5_000))
            .assert_saw_all(&EXPECTED_EVENTS);
    }
}

#[test]
#[ignore = "slow"]
fn counting_votes_for_different_permits_exceeds_capacity() {
    let scenario = Scenario {
        workload: |recorder, votes| run(recorder, Primitive::Semaphore, Length::Long, votes),
        faults: Votes::ForAnyPermit,
        checks: Checks::Only(Kind::TooManyHolders),
    };
    // Waiters read a permit before trying to acquire it, so only about one seed in 200 exposes the
    // bug.
    scenario.assert_finds_violation(2_000);
}

fn assert_invariants(primitive: Primitive, length: Length, seeds: u64) {
    let scenario = Scenario {
        workload: |recorder, votes| run(recorder, primitive, length, votes),
        faults: Votes::ForOnePermit,
        checks: Checks::All,
    };
    scenario.run(seeds).assert_saw_all(&EXPECTED_EVENTS);
}

/// The primitive that the clients contend for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Primitive {
    Semaphore,
    RwLock,
}

/// The size of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Length {
    /// Up to 20 tasks and two rounds.
    Long,
    /// Three to six tasks and a single round. Cheap enough to run many seeds.
    Short,
}

fn run(recorder: &Recorder, primitive: Primitive, length: Length, votes: Votes) {
    let sim = recorder.sim().clone();
    let random = sim.random();
    let permits = 1 + index(random, 5);
    let is_long = length == Length::Long;
    let tasks = match primitive {
        _ if is_long => 3 + index(random, 18),
        Primitive::Semaphore => 3.max(permits + 1),
        Primitive::RwLock => 3,
    };
    let rounds = if is_long { 2 } else { 1 };
    // Some tasks share a process.
    let processes = 1 + index(random, tasks);
    let settings = Settings::valid(random);
    let horizon = settings.horizon * rounds / 2;
    let settings = Settings {
        clients: processes,
        horizon,
        leases: false,
        min_hold: Duration::ZERO,
        ..settings
    };
    sim.log(format_args!(
        "{tasks} tasks share a {primitive:?} with {permits} permits: {settings:?}"
    ));
    sim.step_time(settings.step_time);
    sim.stalls(settings.stalls, settings.ttl / 4);
    let cluster = SimCluster::new(&sim, settings.nodes);
    cluster.network(settings.network);
    for node in cluster.nodes() {
        node.set_clock_rate(clock_rate(random, settings.clock_error));
    }
    let clients: Vec<(SimClient, Vec<SimLink>)> = (0..processes)
        .map(|_| (sim.client(), cluster.links()))
        .collect();
    let faults_healed = Arc::<AtomicBool>::default();
    schedule(&sim, &settings, &cluster, &clients, &faults_healed);
    let redlocks: Vec<Redlock> = clients
        .iter()
        .map(|(client, links)| {
            client.set_clock_rate(clock_rate(random, settings.clock_error));
            let intercept = |link: SimLink| Intercepted {
                link,
                interceptor: PermitVoting::new(votes, permits),
            };
            settings
                .redlock(client)
                .nodes(links.iter().cloned().map(intercept))
                .random(Arc::new(SimRandom::new(random.next_u64())))
                .build()
                .expect("valid settings")
        })
        .collect();
    let tasks: Vec<Task> = (0..tasks)
        .map(|number| Task {
            sim: sim.clone(),
            client: clients[number % processes].0.clone(),
            number,
            redlock: redlocks[number % processes].clone(),
            recorder: recorder.clone(),
            primitive,
            permits,
            ttl: settings.ttl,
        })
        .collect();
    let horizon = sim.now().saturating_add(settings.horizon);
    sim.block_on(async {
        let alarm = recorder.alarm();
        let run_to_end = async {
            for_each(
                &tasks,
                |task| async move { task.work(rounds, horizon).await },
            )
            .await;
            if votes == Votes::ForAnyPermit {
                return;
            }
            faults_healed.store(true, Ordering::Relaxed);
            sim.stalls(0.0, Duration::ZERO);
            sim.step_time(Duration::ZERO);
            cluster.heal();
            // Keep the latency below even the shortest node timeout.
            let max_latency = (settings.node_timeout / 4).min(settings.ttl / 100);
            let min_latency = max_latency / 10;
            cluster.network(Network {
                min_latency,
                max_latency,
                ..Network::default()
            });
            clients
                .iter()
                .flat_map(|(_, links)| links)
                .for_each(SimLink::heal);
            if is_long || recorder.seed().is_multiple_of(10) {
                for_each(&tasks, |task| async move { task.last_round().await }).await;
            }
            let flushes = redlocks.iter().map(|redlock| redlock.flush(FLUSH_TIMEOUT));
            assert!(!join_all(flushes).await.contains(&false));
            let keys = || cluster.nodes().iter().flat_map(|node| node.keys());
            let is_gate =
                |name: &Resource| matches!(name.as_part(), Some((_, Part::Gate | Part::RwGate)));
            if settings.cleanup_is_complete() && keys().any(|key| !is_gate(&key.resource)) {
                recorder.fail(Kind::Leftover, "a permit key was left behind");
            }
            if !settings.cleanup_is_complete_with(settings.ttl.min(GATE_TTL)) {
                // Wait for the remaining keys to expire.
                let expiry = settings.network.max_spike + settings.ttl * 3 + settings.grace;
                sim.sleep(expiry + expiry / 50).await;
            }
            let left = keys().count();
            if left > 0 {
                recorder.fail(Kind::Leftover, format!("{left} keys were left behind"));
            }
        };
        select(Box::pin(run_to_end), alarm).await;
    });
}

/// Runs `work` concurrently for every task.
async fn for_each<F>(tasks: &[Task], work: impl Fn(Task) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let completions = tasks.iter().map(|task| {
        let (done_tx, done_rx) = oneshot::channel::<()>();
        let work = work(task.clone());
        let work = async move {
            work.await;
            drop(done_tx);
        };
        task.client
            .spawn(work)
            .expect("the simulation should be running");
        done_rx
    });
    join_all(completions.collect::<Vec<_>>()).await;
}

#[derive(Clone)]
struct Task {
    sim: SimRuntime,
    client: SimClient,
    number: usize,
    redlock: Redlock,
    recorder: Recorder,
    primitive: Primitive,
    permits: usize,
    ttl: Duration,
}

impl Task {
    fn random(&self) -> &SimRandom {
        self.sim.random()
    }

    fn up_to(&self, max: Duration) -> Duration {
        self.random().between(Duration::ZERO, max)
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
        let is_exclusive = self.random().chance(0.2);
        let is_try = self.random().chance(0.3);
        let acquire = self.acquire(|lock| lock.timeout(timeout), is_exclusive, is_try);
        let cancel_after = if self.random().chance(0.2) {
            self.up_to(self.ttl)
        } else {
            self.ttl * 1000
        };
        let acquired = match select(Box::pin(acquire), self.client.sleep(cancel_after)).await {
            Either::Left((acquired, _)) => acquired,
            Either::Right(_) => return self.recorder.saw("cancelled"),
        };
        match acquired {
            Ok(guards) if guards.is_empty() => self.recorder.saw("none free"),
            Ok(guards) => self.hold(guards, is_exclusive).await,
            Err(error) => self.recorder.saw(match error {
                Error::AttemptRefused(_) => "contended",
                Error::TimedOut { .. } => "timed out",
                Error::Unavailable(_) => "unavailable",
                Error::TooSlow(_) => "too slow",
                other => {
                    self.recorder.fail(
                        Kind::UnexpectedError,
                        format!("task {} got an unexpected error: {other}", self.number),
                    );
                    "other"
                }
            }),
        }
    }

    /// Acquires all permits if `is_exclusive` is set, and one otherwise.
    async fn acquire(
        &self,
        settings: impl Fn(Lock) -> Lock,
        is_exclusive: bool,
        is_try: bool,
    ) -> Result<Vec<Guard>, Error> {
        let one = |guard| vec![guard];
        let maybe = |guard: Option<Guard>| guard.into_iter().collect();
        match self.primitive {
            Primitive::Semaphore => {
                let semaphore = self
                    .redlock
                    .semaphore("s", self.permits)
                    .configure_lock(settings);
                match (is_exclusive, is_try) {
                    (true, _) => semaphore.acquire_many(self.permits).await,
                    (false, true) => semaphore.try_acquire().await.map(maybe),
                    (false, false) => semaphore.acquire().await.map(one),
                }
            }
            Primitive::RwLock => {
                let lock = self.redlock.rw_lock("s").configure_lock(settings);
                match (is_exclusive, is_try) {
                    (true, true) => lock.try_write().await.map(maybe),
                    (true, false) => lock.write().await.map(one),
                    (false, true) => lock.try_read().await.map(maybe),
                    (false, false) => lock.read().await.map(one),
                }
            }
        }
    }

    fn record(&self, guards: &[Guard], is_exclusive: bool) {
        let access = match self.primitive {
            Primitive::Semaphore => Access::Permit(self.permits),
            Primitive::RwLock if is_exclusive => Access::Write,
            Primitive::RwLock => Access::Read,
        };
        for guard in guards {
            self.recorder.acquired_as(self.number, guard, "s", access);
        }
    }

    async fn hold(&self, guards: Vec<Guard>, is_exclusive: bool) {
        self.recorder.saw(if is_exclusive {
            "all acquired"
        } else {
            "one acquired"
        });
        self.record(&guards, is_exclusive);
        self.client.sleep(self.up_to(self.ttl)).await;
        for guard in guards {
            match self.random().below(4) {
                0 => drop(guard),
                1 => {
                    let extended = guard.extend(self.ttl).await;
                    self.recorder.saw(if extended.is_ok() {
                        "extended"
                    } else {
                        "not extended"
                    });
                    self.client.sleep(self.up_to(self.ttl / 4)).await;
                    drop(guard);
                }
                _ => {
                    let released = self.recorder.release(guard).await.is_released();
                    self.recorder.saw(if released {
                        "released"
                    } else {
                        "released too late"
                    });
                }
            }
        }
    }

    /// Verifies that once the faults are healed, every task can acquire a permit and task 0 can
    /// then acquire all of them.
    async fn last_round(&self) {
        // Without renewal, a task collecting all permits would lose the ones it acquired first.
        let keep_retrying = |lock: Lock| {
            lock.retry(Retry::default().unlimited())
                .renewal(Renewal::default())
                .timeout(LIVENESS_TIMEOUT)
        };
        for is_exclusive in [false, self.number == 0] {
            match self.acquire(keep_retrying, is_exclusive, false).await {
                Ok(guards) => {
                    self.record(&guards, is_exclusive);
                    self.client.sleep(self.ttl / 10).await;
                    drop(guards);
                }
                Err(error) => {
                    let number = self.number;
                    self.recorder.fail(
                        Kind::NoProgress,
                        format!("task {number} makes no progress: {error}"),
                    );
                }
            }
        }
    }
}

/// Long enough for every task to hold a permit in turn.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3600);

/// Events that must occur at least once in a thousand seeds.
const EXPECTED_EVENTS: [&str; 10] = [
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

/// Gate keys expire sooner than permit keys, so their cleanup also stops sooner.
const GATE_TTL: Duration = Duration::from_millis(1500);
