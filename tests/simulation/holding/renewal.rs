//! A lock that renews itself is not lost while a majority answers within the node timeout, and each
//! of these nodes has its key or is free.
//!
//! Each run uses every [`Usage`] twice: alone in its process, and together with the others. Ten
//! consecutive seeds cover round trips from nothing to a fifth of the TTL.

use std::{
    future::pending,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::select;
use redlock_core::{Error, Guard, LossSignal, Redlock, Renewal, Term};
use redlock_testkit::{Network, SimClient, SimCluster, SimRandom, SimRuntime};

use crate::harness::{Checks, Kind, Recorder, Scenario, Violation, index, seed_count};

#[test]
fn a_lock_that_renews_itself_is_not_lost() {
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
    let mut programs: Vec<_> = Usage::ALL.iter().map(|usage| vec![*usage]).collect();
    programs.push(Usage::ALL.to_vec());
    if seed.is_multiple_of(100) {
        programs.push(vec![Usage::Guard; MANY_LOCKS]);
    }
    for usages in programs {
        if let Err(Violation { kind, message }) = run_program(&sim, &conditions, &usages) {
            let holders = usages.len();
            return recorder.fail(
                kind,
                format!("{message}, in a process with {holders} holders, {conditions:?}"),
            );
        }
    }
}

/// How a program holds and watches a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Usage {
    Guard,
    Run,
    AwaitsLoss,
    /// Creates a new `lost()` future again and again, as `select!` in a loop does.
    SelectsOnLoss,
    Polls,
    Extends,
    /// Extends by so little that the lock gets no longer, and that nodes may answer too late.
    ExtendsBriefly,
    CancelsExtensions,
    /// Another task of the process waits for the lock.
    Contended,
    Fenced,
    Adopted,
    ReentrantLock,
    SeveralResources,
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
        Self::SeveralResources,
        Self::Permit,
        Self::Reader,
        Self::Writer,
        Self::Leader,
    ];

    /// Whether all extensions are renewals of one lock.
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
    /// The longest round trip. It is always below the node timeout.
    round_trip: Duration,
    shortest_round_trip: Duration,
    node_timeout: Option<Duration>,
    variant: Variant,
    /// Whether a minority of the nodes stops answering after one TTL.
    minority_hangs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Variant {
    Defaults,
    RenewedEvery(Duration),
    /// The network is fast during the first TTL.
    SlowsDown,
    /// After one TTL, only a bare majority has the key, and as many of them as possible hang.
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
        let longest = ttl * 99 / 100 - 3 * MS - node_timeout.unwrap_or((2_000 * MS).min(ttl / 4));
        let variant = match random.below(6) {
            0 => Variant::RenewedEvery(longest),
            1 => Variant::RenewedEvery(random.between(ttl / 10, longest)),
            2 => Variant::SlowsDown,
            3 => Variant::BareMajority,
            _ => Variant::Defaults,
        };
        Self {
            nodes: [1, 3, 3, 5][index(random, 4)],
            ttl,
            round_trip,
            shortest_round_trip: if random.chance(0.5) {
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
            min_latency: self.shortest_round_trip / 2,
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
        builder.build().expect("the settings are valid")
    }
}

/// Runs one process with its own nodes, and a task for each usage.
fn run_program(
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
    // Nodes that need most of the node timeout get one attempt at a time. Several holders would not
    // have their locks before the faults begin.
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
                .expect("the simulation runs");
            holder
        })
        .collect();
    sim.advance(ttl);
    cluster.network(conditions.network());
    if variant == Variant::BareMajority {
        for node in &cluster.nodes()[nodes / 2 + 1..] {
            node.crash_with_data_loss();
            node.restart();
        }
        // Otherwise, two failed renewals can each find one key missing. With such distant nodes,
        // there is no time for a third. The safety rules state this limit.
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
    sim.advance(ttl * (TTLS - 1));
    // This process must not use up steps while the next one runs.
    client.freeze(ttl * 1000);
    // A lost lock never becomes valid again, so one check at the end covers the whole run.
    for holder in &holders {
        holder.verdict().map_err(|violation| {
            Violation::new(Kind::LockLost, format!("{:?}: {violation}", holder.usage))
        })?;
    }
    if variant == Variant::Defaults && usages.iter().all(|usage| usage.only_renews()) {
        // The interval is a third of the TTL, and jitter shortens it by up to a tenth.
        let most = u64::from(TTLS * 10 / 3) * usages.len() as u64;
        let renewals = cluster.nodes()[0].calls().extend;
        if renewals > most {
            return Err(Violation::new(
                Kind::TooManyRequests,
                format!("{:?}: {renewals} renewals instead of {most}", usages[0]),
            ));
        }
    }
    Ok(())
}

/// A task that acquires a lock and never gives it up.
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
    /// `run` offers no signal: it returns if the lock is lost.
    Holding(Option<LossSignal>),
    Ended(String),
}

impl Holder {
    fn verdict(&self) -> Result<(), String> {
        match &*self.state.lock().expect("no task panics") {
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
        *self.state.lock().expect("no task panics") = State::Ended(reason);
    }

    /// Returns only if the lock is lost or a call fails.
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
            Usage::SeveralResources => {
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
        let sleep = |shortest, longest| self.client.sleep(self.random.between(shortest, longest));
        // Pauses are short enough that calls follow each other without a gap if the nodes are slow.
        let pause = || sleep(ttl / 100, ttl / 10);
        while guard.is_valid() {
            match self.usage {
                Usage::AwaitsLoss => _ = guard.lost().await,
                Usage::SelectsOnLoss => _ = select(pin!(guard.lost()), pin!(pause())).await,
                Usage::Polls => {
                    guard.check()?;
                    pause().await;
                }
                Usage::Extends => {
                    let extended = guard.extend(ttl).await;
                    // In the other variants, the time that is left for the call can be below a
                    // round trip.
                    if variant == Variant::Defaults {
                        extended?;
                    }
                    sleep(Duration::ZERO, ttl / 2).await;
                }
                Usage::ExtendsBriefly => {
                    let next = pause();
                    drop(guard.extend(ttl * 3 / 10).await);
                    next.await;
                }
                Usage::CancelsExtensions => {
                    let next = pause();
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

    /// Keeps the first signal, because a leader that has lost its lock is elected again.
    fn acquired(&self, loss: Option<LossSignal>) {
        let mut state = self.state.lock().expect("no task panics");
        if matches!(*state, State::Acquiring) {
            *state = State::Holding(loss);
        }
    }
}

/// How long each process runs.
const TTLS: u32 = 6;

/// Far more locks than are renewed at the same time.
const MANY_LOCKS: usize = 1000;

const MS: Duration = Duration::from_millis(1);
