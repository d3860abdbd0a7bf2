//! Verifies mutual exclusion and fencing token order against an in-memory table by randomly
//! interleaving several clients' reads and swaps with delayed requests, lost replies and sweeps.
//! Each client has its own batch size, including one, as if they were different versions.
//!
//! The simulator executes each request atomically, so only these tests cover such interleavings.
//! Runs are deterministic for a given seed.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{channel::oneshot, executor::LocalPool, task::LocalSpawnExt};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus, seq::IndexedRandom};
use redlock_core::{Fence, Ticket, async_trait};

use super::*;
use crate::{
    Record, VersionedRecord,
    fixtures::{RELEASE, TTL, Table, acquire, closed, extend, request},
};

#[test]
fn mutual_exclusion_holds_and_fencing_tokens_increase() {
    let mut grants = 0;
    let mut violations = BTreeMap::new();
    for seed in 0..SEEDS {
        let history = run(seed, None);
        if let Some(violation) = history.violation {
            violations.entry(violation).or_insert(seed);
        }
        grants += history.grants;
    }
    assert!(violations.is_empty(), "first seeds: {violations:?}");
    assert!(grants > 10 * SEEDS, "only {grants} locks were granted");
}

#[test]
fn unconditional_swap_violates_mutual_exclusion() {
    let mut runs = (0..SEEDS).map(|seed| run(seed, Some(InjectedBug::UnconditionalSwap)));
    assert!(runs.any(|history| history.violation == Some(Violation::TwoHolders)));
}

#[test]
fn half_applied_batch_violates_mutual_exclusion() {
    let mut runs = (0..SEEDS).map(|seed| run(seed, Some(InjectedBug::HalfAppliedBatch)));
    assert!(runs.any(|history| history.violation == Some(Violation::TwoHolders)));
}

#[test]
fn sweeping_counters_violates_fencing_token_order() {
    let mut runs = (0..SEEDS).map(|seed| run(seed, Some(InjectedBug::SweepDeletesCounters)));
    assert!(runs.any(|history| history.violation == Some(Violation::NonIncreasingToken)));
}

#[derive(Clone, Copy, PartialEq)]
enum InjectedBug {
    UnconditionalSwap,
    HalfAppliedBatch,
    SweepDeletesCounters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    TwoHolders,
    NonIncreasingToken,
}

fn run(seed: u64, bug: Option<InjectedBug>) -> History {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let table = Rc::new(RefCell::new(Table::default()));
    let history = Rc::new(RefCell::new(History::default()));
    let network = Network::default();
    let mut clients = LocalPool::new();
    for number in 0..rng.random_range(2..=4) {
        let client = Client {
            number,
            rng: Xoshiro256PlusPlus::from_rng(&mut rng),
            connection: Connection {
                network: Arc::clone(&network),
                batch_size: rng.random_range(1..=3),
                bug,
            },
            table: Rc::clone(&table),
            history: Rc::clone(&history),
        };
        clients.spawner().spawn_local(client.run()).unwrap();
    }

    for _ in 0..STEPS {
        clients.run_until_stalled();
        let mut table = table.borrow_mut();
        let mut network = network.lock().unwrap();
        // Favor recent messages, so that older ones stay in flight while other clients complete a
        // lock/unlock cycle.
        let mut position = || rng.random_range(0..network.len());
        let index = position().max(position()).max(position());
        match rng.random_range(0..100) {
            0..2 => table.advance(TTL.mul_f64(rng.random_range(0.0..1.2))),
            2..12 if bug == Some(InjectedBug::SweepDeletesCounters) => {
                let is_held = |data: &[u8]| data.windows(5).any(|field| field == b"held,");
                table.records.retain(|_, record| is_held(&record.data));
            }
            2..12 => drop(table.sweep(u32::MAX)),
            // The request is lost.
            12 => drop(network.remove(index)),
            // The client times out, but the request stays in flight.
            13..15 => network[index].time_out(),
            // The reply is lost.
            15..17 => {
                network[index].time_out();
                (network.remove(index).execute)(&mut table);
            }
            _ => (network.remove(index).execute)(&mut table),
        }
        table.advance(Duration::from_micros(rng.random_range(0..3)));
    }
    history.take()
}

/// The grants that clients have received, and the first safety violation among them.
#[derive(Default)]
struct History {
    /// Each resource's holder and the time its lock expires.
    holders: BTreeMap<Resource, (u32, StoreTime)>,
    last_tokens: BTreeMap<Resource, Fence>,
    grants: u64,
    violation: Option<Violation>,
}

impl History {
    /// Records that `client` holds `resources` from `now` to `until`.
    fn record_hold(
        &mut self,
        client: u32,
        resources: &ResourceSet,
        now: StoreTime,
        until: StoreTime,
    ) {
        for name in resources {
            let last = self.holders.insert(name.clone(), (client, until));
            if last.is_some_and(|(other, until)| other != client && now <= until) {
                self.violation.get_or_insert(Violation::TwoHolders);
            }
        }
    }

    fn record_token(&mut self, name: &Resource, token: Fence) {
        if self.last_tokens.insert(name.clone(), token) >= Some(token) {
            self.violation.get_or_insert(Violation::NonIncreasingToken);
        }
    }
}

/// A client that acquires, extends and releases locks like the core does, trusting each grant for
/// its full TTL.
struct Client {
    number: u32,
    rng: Xoshiro256PlusPlus,
    connection: Connection,
    /// Used only to read the clock.
    table: Rc<RefCell<Table>>,
    history: Rc<RefCell<History>>,
}

impl Client {
    async fn run(mut self) {
        for round in 0.. {
            let names = *["a", "a", "a", "b", "ab", "bc", "abc"]
                .choose(&mut self.rng)
                .unwrap();
            let token = format!("{}/{round}", self.number);
            let is_fenced = names.len() == 1 && self.rng.random_bool(0.8);
            let mut attempt = request(names, &token, acquire(is_fenced.then(Fence::default)));
            let ticket = Ticket::after(round / 4, self.number, Duration::from_micros(1));
            attempt.ticket = self.rng.random_bool(0.1).then_some(ticket);

            let mut vote = self.hold(&attempt).await;
            if let Some(Vote::Granted { counter, .. }) = vote {
                let mut history = self.history.borrow_mut();
                history.grants += 1;
                if let Some(counter) = counter {
                    history.record_token(attempt.resource(), counter);
                }
            }
            if let Some(Vote::Refused(_)) = vote {
                continue;
            }
            while matches!(vote, Some(Vote::Granted { .. })) && self.rng.random_bool(0.4) {
                vote = self.hold(&request(names, &token, extend())).await;
            }
            // Occasionally simulate a crash: the client never releases the lock, and its work may
            // continue until the lock expires.
            if self.rng.random_bool(0.97) {
                let is_other_client = |_: &_, (client, _): &mut (u32, _)| *client != self.number;
                self.history.borrow_mut().holders.retain(is_other_client);
                self.call(&request(names, &token, RELEASE)).await;
            }
        }
    }

    /// Sends an acquire or extend request and records any grant. Returns `None` if the request
    /// fails or the reply arrives after the TTL has elapsed.
    async fn hold(&mut self, request: &Request) -> Option<Vote> {
        let until = self.table.borrow().now.saturating_add(TTL);
        let vote = self.call(request).await?;
        let now = self.table.borrow().now;
        if now > until {
            return None;
        }
        if let Vote::Granted { .. } = vote {
            self.history
                .borrow_mut()
                .record_hold(self.number, &request.resources, now, until);
        }
        Some(vote)
    }

    async fn call(&mut self, request: &Request) -> Option<Vote> {
        let reply = Session::new("store", &mut self.connection)
            .call(request)
            .await;
        reply.ok().map(|reply| reply.vote)
    }
}

/// Messages in flight to the store.
type Network = Arc<Mutex<Vec<Message>>>;

struct Message {
    /// Executes the read or swap, and sends its reply.
    execute: Box<dyn FnOnce(&mut Table) + Send>,
    timeout: Option<oneshot::Sender<()>>,
}

impl Message {
    fn time_out(&mut self) {
        if let Some(timeout) = self.timeout.take() {
            timeout.send(()).unwrap();
        }
    }
}

struct Connection {
    network: Network,
    batch_size: usize,
    bug: Option<InjectedBug>,
}

impl Connection {
    async fn send<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Result<T> {
        let (reply, replied) = oneshot::channel();
        let (timeout, timed_out) = oneshot::channel();
        self.network.lock().unwrap().push(Message {
            execute: Box::new(|table| drop(reply.send(step(table)))),
            timeout: Some(timeout),
        });
        match timed_out.await {
            Ok(()) => Err(closed()),
            // The message has been executed or lost.
            Err(_) => replied.await.map_err(|_| closed()),
        }
    }
}

#[async_trait]
impl RecordConnection for Connection {
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot> {
        let keys = keys.to_vec();
        self.send(move |table| table.read(&keys)).await
    }

    async fn compare_and_swap(
        &mut self,
        old: Option<&VersionedRecord>,
        new: &Record,
    ) -> Result<bool> {
        let swaps = [Swap::new(old, new.clone())];
        Ok(self.compare_and_swap_batch(&swaps).await? == 1)
    }

    async fn compare_and_swap_batch(&mut self, swaps: &[Swap<'_>]) -> Result<usize> {
        let batch = swaps.iter().take(self.batch_size);
        let mut batch: Vec<_> = batch
            .map(|swap| (swap.old.cloned(), swap.new.clone()))
            .collect();
        let bug = self.bug;
        self.send(move |table| {
            let is_unchanged = batch
                .iter()
                .all(|(old, new)| table.is_unchanged(old.as_ref(), &new.key));
            if !is_unchanged && bug != Some(InjectedBug::UnconditionalSwap) {
                return 0;
            }
            let count = batch.len();
            if bug == Some(InjectedBug::HalfAppliedBatch) {
                batch.truncate(count.div_ceil(2));
            }
            for (_, new) in batch {
                table.records.insert(new.key.clone(), new);
            }
            count
        })
        .await
    }

    async fn keys(&mut self, _: Option<&RecordKey>, _: u32) -> Result<Vec<RecordKey>> {
        unreachable!("clients never list keys")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64> {
        unreachable!("clients never sweep")
    }
}

const SEEDS: u64 = 300;
const STEPS: u32 = 400;
