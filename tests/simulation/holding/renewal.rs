//! Verifies in the simulator that automatic renewal keeps a lock held, provided that a quorum
//! responds within the node timeout and each of those nodes either has the key or is free.
//!
//! Each run exercises every [`Usage`] twice: alone in a process, and alongside the others. Ten
//! consecutive seeds cover round-trip times from zero to a fifth of the TTL.

use std::{
    future::pending,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::select;
use redlock_core::{Error, Guard, LossSignal, Redlock, Renewal, RestartPolicy, Term};
use redlock_testkit::{Network, SimClient, SimCluster, SimRandom, SimRuntime};

use crate::harness::{Checks, Kind, Recorder, Scenario, Violation, index, seed_count};

#[test]
fn renewal_keeps_lock_while_quorum_responds() {
    let scenario = Scenario {
        workload: run,
        faults: Conditions::draw,
        checks: Checks::All,
    };
    scenario.run(seed_count(200, 2_000));
}

fn run(recorder: &Recorder, draw: fn(u64, &SimRandom) -> Conditions) {
    let sim = recorder.sim().clone();
    let seed = recorder.seed();
    let conditions = draw(seed, sim.random());
    let mut processes: Vec<_> = Usage::ALL.iter().map(|usage| vec![*usage]).collect();
    processes.push(Usage::ALL.to_vec());
    if seed.is_multiple_of(100) {
        processes.push(vec![Usage::Guard; MANY_LOCKS]);
    }
    for usages in processes {
        if let Err(Violation { kind, message }) = run_process(&sim, &conditions, &usages) {
            let holders = usages.len();
            return recorder.fail(
                kind,
                format!("{message}, in a process with {holders} holders, {conditions:?}"),
            );
        }
    }
}

/// How an application holds and monitors a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Usage {
    Guard,
    Run,
    AwaitsLoss,
    /// Repeatedly creates a new `lost()` future, as `select!` in a loop does.
    SelectsOnLoss,
    Polls,
    Extends,
    /// Extends with a TTL so short that it adds no validity and nodes may respond too late.
    ExtendsBriefly,
    CancelsExtensions,
    /// Another task in the same process is waiting for the lock.
    Contended,
    Fenced,
    Adopted,
    ReentrantLock,
    MultiLock,
    Permit,
    Reader,
    Writer,
    Leader,
}

impl Usage {
    const ALL: [Self; 17] = [
        Self::Guard,
        Self::Run,
        Self::AwaitsLoss,
        Self::SelectsOnLoss,
        Self::Polls,
        Self::Extends,
        Self::ExtendsBriefly,
        Self::CancelsExtensions,
        Self::Contended,
        Self::Fenced,
        Self::Adopted,
        Self::ReentrantLock,
        Self::MultiLock,
        Self::Permit,
        Self::Reader,
        Self::Writer,
        Self::Leader,
    ];

    /// Returns whether every extend request comes from automatically renewing a single lock.
    const fn only_renews(self) -> bool {
        use Usage::{Adopted, CancelsExtensions, Extends, ExtendsBriefly, Writer};
        !matches!(
            self,
            Extends | ExtendsBriefly | CancelsExtensions | Adopted | Writer
        )
    }
}

#[derive(Clone, Copy, Debug)]
struct Conditions {
    nodes: usize,
    ttl: Duration,
    /// The maximum round-trip time, which is always below the node timeout.
    round_trip: Duration,
    min_round_trip: Duration,
    node_timeout: Option<Duration>,
    variant: Variant,
    /// Whether a minority of nodes becomes unresponsive after one TTL.
    minority_hangs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Variant {
    Defaults,
    RenewedEvery(Duration),
    /// The network is fast during the first TTL.
    SlowsDown,
    /// After one TTL, only a bare majority has the key, and all but one of those nodes hang.
    BareMajority,
}

impl Conditions {
    fn draw(seed: u64, random: &SimRandom) -> Self {
        let ttl = random.between(200 * MS, [2_000, 5_000, 30_000][index(random, 3)] * MS);
        let round_trip = match seed % 10 {
            0 => ttl / 5,
            9 => Duration::ZERO,
            halvings => random.between(ttl / (5 << halvings), ttl / (5 << (halvings - 1))),
        };
        // The default node timeout is at most two seconds.
        let node_timeout = (round_trip > 1_900 * MS || random.chance(0.3))
            .then(|| random.between(round_trip + MS, ttl / 4));
        // The longest interval that the builder accepts.
        let max = ttl * 99 / 100 - 3 * MS - node_timeout.unwrap_or((2_000 * MS).min(ttl / 4));
        let variant = match random.below(6) {
            0 => Variant::RenewedEvery(max),
            1 => Variant::RenewedEvery(random.between(ttl / 10, max)),
            2 => Variant::SlowsDown,
            3 => Variant::BareMajority,
            _ => Variant::Defaults,
        };
        Self {
            nodes: [1, 3, 3, 5][index(random, 4)],
            ttl,
            round_trip,
            min_round_trip: if random.chance(0.5) {
                round_trip
            } else {
                round_trip / 2
            },
            node_timeout,
            variant,
            minority_hangs: random.chance(0.3),
        }
    }

    fn network(&self) -> Network {
        Network {
            min_latency: self.min_round_trip / 2,
            max_latency: self.round_trip / 2,
            ..Network::default()
        }
    }

    fn redlock(&self, cluster: &SimCluster, client: &SimClient, seed: u64) -> Redlock {
        let mut builder = Redlock::builder()
            .nodes(cluster.links())
            .ttl(self.ttl)
            .random(Arc::new(SimRandom::new(seed)))
            .runtime(client.to_runtime());
        if let Some(node_timeout) = self.node_timeout {
            builder = builder.node_timeout(node_timeout);
        }
        if let Variant::RenewedEvery(interval) = self.variant {
            builder = builder.renewal(Renewal::every(interval));
        }
        builder.build().expect("settings should be valid")
    }
}

/// Runs one process against its own cluster, with one task per usage.
fn run_process(
    sim: &SimRuntime,
    conditions: &Conditions,
    usages: &[Usage],
) -> Result<(), Violation> {
    let Conditions {
        nodes,
        ttl,
        variant,
        minority_hangs,
        ..
    } = *conditions;
    let cluster = SimCluster::new(sim, nodes);
    let client = sim.client();
    let redlock = conditions.redlock(&cluster, &client, sim.random().next_u64());
    // When latency approaches the node timeout, attempts are admitted one at a time, so multiple
    // holders wouldn't all acquire their locks before the faults start.
    if variant != Variant::SlowsDown && usages.len() == 1 {
        cluster.network(conditions.network());
    }
    let holders: Vec<_> = (usages.iter().enumerate())
        .map(|(number, usage)| {
            let holder = Arc::new(Holder {
                usage: *usage,
                name: format!("r{number}"),
                redlock: redlock.clone(),
                client: client.clone(),
                conditions: *conditions,
                random: SimRandom::new(sim.random().next_u64()),
                state: Mutex::default(),
            });
            client
                .spawn(Arc::clone(&holder).run())
                .expect("simulation should be running");
            holder
        })
        .collect();
    sim.advance(ttl);
    cluster.network(conditions.network());
    if variant == Variant::BareMajority {
        for node in &cluster.nodes()[nodes / 2 + 1..] {
            // A paused node can't take a key back, and some of these TTLs are shorter than the pause.
            node.restart_policy(RestartPolicy::Trust);
            node.crash_with_data_loss();
            node.restart();
        }
        // Without this delay, two failed renewals can each find one key missing, and at this
        // latency there's no time for a third. The safety rules document this limitation.
        if nodes > 3 && conditions.round_trip > ttl / 16 {
            sim.advance(conditions.round_trip / 2);
        }
        cluster.nodes()[..nodes / 2]
            .iter()
            .for_each(|node| node.hang());
    } else if minority_hangs {
        cluster.nodes()[nodes / 2 + 1..]
            .iter()
            .for_each(|node| node.hang());
    }
    sim.advance(ttl * (RUN_TTLS - 1));
    // Freeze this process so that it doesn't consume steps while the next one runs.
    client.freeze(ttl * 1000);
    // A lost lock never becomes valid again, so one check at the end covers the whole run.
    for holder in &holders {
        holder.check_held().map_err(|violation| {
            Violation::new(Kind::LockLost, format!("{:?}: {violation}", holder.usage))
        })?;
    }
    if variant == Variant::Defaults && usages.iter().all(|usage| usage.only_renews()) {
        // The interval is a third of the TTL, and jitter shortens it by up to a tenth.
        let max_renewals = u64::from(RUN_TTLS * 10 / 3) * usages.len() as u64;
        let renewals = cluster.nodes()[0].calls().extend;
        if renewals > max_renewals {
            return Err(Violation::new(
                Kind::TooManyRequests,
                format!(
                    "{:?}: {renewals} renewals, expected at most {max_renewals}",
                    usages[0]
                ),
            ));
        }
    }
    Ok(())
}

/// A task that acquires a lock and never releases it.
struct Holder {
    usage: Usage,
    name: String,
    redlock: Redlock,
    client: SimClient,
    conditions: Conditions,
    random: SimRandom,
    state: Mutex<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Acquiring,
    /// The signal is `None` for `run`, which reports a loss by returning.
    Holding(Option<LossSignal>),
    Ended(String),
}

impl Holder {
    fn check_held(&self) -> Result<(), String> {
        match &*self.state.lock().expect("mutex poisoned") {
            State::Acquiring => Err("the lock was not acquired".to_owned()),
            State::Holding(Some(loss)) if !loss.is_valid() => Err("the lock was lost".to_owned()),
            State::Holding(_) => Ok(()),
            State::Ended(reason) => Err(reason.clone()),
        }
    }

    async fn run(self: Arc<Self>) {
        let reason = match self.hold().await {
            Ok(()) => "the lock was lost".to_owned(),
            Err(error) => error.to_string(),
        };
        *self.state.lock().expect("mutex poisoned") = State::Ended(reason);
    }

    /// Acquires and holds the lock, returning only if it's lost or a call fails.
    async fn hold(&self) -> Result<(), Error> {
        let Self { redlock, name, .. } = self;
        let lock = redlock.lock(name.as_str());
        let guard = match self.usage {
            Usage::Run => return lock.run(async |_| self.work(None).await).await,
            Usage::Leader => {
                return redlock
                    .leader(name)
                    .run(|term: Term| self.work(Some(term.loss_signal())))
                    .await;
            }
            Usage::ReentrantLock => {
                let owner = lock.reentrant();
                let _outer = owner.acquire().await?;
                let inner = owner.acquire().await?;
                self.work(Some(inner.loss_signal())).await;
                return Ok(());
            }
            Usage::Fenced => lock.fenced().await?.into(),
            Usage::Adopted => redlock.adopt(&lock.await?.into_lease()).await?,
            Usage::MultiLock => {
                redlock
                    .lock_all([format!("{name}a"), format!("{name}b")])
                    .await?
            }
            Usage::Permit => redlock.semaphore(name, 3).acquire().await?,
            Usage::Reader => redlock.rw_lock(name).read().await?,
            Usage::Writer => redlock.rw_lock(name).write().await?,
            _ => lock.await?,
        };
        self.acquired(Some(guard.loss_signal()));
        self.watch(guard).await
    }

    async fn watch(&self, guard: Guard) -> Result<(), Error> {
        let Conditions {
            ttl,
            round_trip,
            variant,
            ..
        } = self.conditions;
        let sleep = |min, max| self.client.sleep(self.random.between(min, max));
        // Keep the delay short enough that calls run back to back when the nodes are slow.
        let delay = || sleep(ttl / 100, ttl / 10);
        while guard.is_valid() {
            match self.usage {
                Usage::AwaitsLoss => _ = guard.lost().await,
                Usage::SelectsOnLoss => _ = select(pin!(guard.lost()), pin!(delay())).await,
                Usage::Polls => {
                    guard.check()?;
                    delay().await;
                }
                Usage::Extends => {
                    let extended = guard.extend(ttl).await;
                    // In the other variants, the call may have less than a round trip left to
                    // complete.
                    if variant == Variant::Defaults {
                        extended?;
                    }
                    sleep(Duration::ZERO, ttl / 2).await;
                }
                Usage::ExtendsBriefly => {
                    let next = delay();
                    drop(guard.extend(ttl * 3 / 10).await);
                    next.await;
                }
                Usage::CancelsExtensions => {
                    let next = delay();
                    let cancel = sleep(Duration::ZERO, round_trip / 2);
                    select(pin!(guard.extend(ttl)), pin!(cancel)).await;
                    next.await;
                }
                Usage::Contended => {
                    let _second = self.redlock.lock(self.name.as_str()).await?;
                    break;
                }
                _ => pending().await,
            }
        }
        Ok(())
    }

    async fn work(&self, loss: Option<LossSignal>) {
        self.acquired(loss);
        pending().await
    }

    /// Records an acquisition. Only the first signal is kept, because a leader that loses its lock
    /// is re-elected.
    fn acquired(&self, loss: Option<LossSignal>) {
        let mut state = self.state.lock().expect("mutex poisoned");
        if matches!(*state, State::Acquiring) {
            *state = State::Holding(loss);
        }
    }
}

/// How long each process runs, in TTLs.
const RUN_TTLS: u32 = 6;

/// Far more locks than can be renewed concurrently.
const MANY_LOCKS: usize = 1000;

const MS: Duration = Duration::from_millis(1);
