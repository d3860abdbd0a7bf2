//! Randomly interleaves several clients' reads, swaps, late swaps, lost replies and sweeps.
//!
//! The simulation executes each request atomically, so only this test covers these interleavings.
//! Each run depends only on its seed.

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
use crate::fixtures::{RELEASE, TTL, Table, acquire, closed, extend, request};

#[test]
fn locks_are_exclusive_and_fencing_tokens_increase() {
    let mut grants = 0;
    for seed in 0..SEEDS {
        let history = run(seed, None);
        assert_eq!(history.violation, None, "seed {seed}");
        grants += history.grants;
    }
    assert!(grants > 10 * SEEDS, "only {grants} locks were granted");
}

#[test]
fn a_swap_that_does_not_compare_gives_two_holders() {
    let mut runs = (0..SEEDS).map(|seed| run(seed, Some(Flaw::SwapDoesNotCompare)));
    assert!(runs.any(|history| history.violation == Some(Violation::TwoHolders)));
}

#[test]
fn a_sweep_that_deletes_counters_gives_a_smaller_token() {
    let mut runs = (0..SEEDS).map(|seed| run(seed, Some(Flaw::SweepDeletesCounters)));
    assert!(runs.any(|history| history.violation == Some(Violation::SmallerToken)));
}

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    SwapDoesNotCompare,
    SweepDeletesCounters,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    TwoHolders,
    SmallerToken,
}

fn run(seed: u64, flaw: Option<Flaw>) -> History {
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
                flaw,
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
        // Prefer new messages, so that some stay in flight while other clients finish a lock.
        let mut position = || rng.random_range(0..network.len());
        let index = position().max(position()).max(position());
        match rng.random_range(0..100) {
            0..2 => table.advance(TTL.mul_f64(rng.random_range(0.0..1.2))),
            2..12 if flaw == Some(Flaw::SweepDeletesCounters) => {
                let is_held = |data: &[u8]| data.windows(5).any(|field| field == b"held,");
                table.records.retain(|_, record| is_held(&record.data));
            }
            2..12 => drop(table.sweep(u32::MAX)),
            // The request is lost.
            12 => drop(network.remove(index)),
            // The client gives up, and the request arrives later.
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

/// What the clients were promised.
#[derive(Default)]
struct History {
    /// Each resource's holder and the end of its validity.
    holders: BTreeMap<Resource, (u32, StoreTime)>,
    last_tokens: BTreeMap<Resource, Fence>,
    grants: u64,
    violation: Option<Violation>,
}

impl History {
    /// Records that a client holds these resources from now until this time.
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
            self.violation.get_or_insert(Violation::SmallerToken);
        }
    }
}

/// Locks, extends and releases as the core would, and trusts a grant for its TTL.
struct Client {
    number: u32,
    rng: Xoshiro256PlusPlus,
    connection: Connection,
    /// Only for its clock.
    table: Rc<RefCell<Table>>,
    history: Rc<RefCell<History>>,
}

impl Client {
    async fn run(mut self) {
        for round in 0.. {
            let names = *["a", "a", "a", "b", "ab"].choose(&mut self.rng).unwrap();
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
            // A client that crashes releases nothing, and its work may last until its lock ends.
            if self.rng.random_bool(0.97) {
                let is_other_client = |_: &_, (client, _): &mut (u32, _)| *client != self.number;
                self.history.borrow_mut().holders.retain(is_other_client);
                self.call(&request(names, &token, RELEASE)).await;
            }
        }
    }

    /// Sends an acquire or an extension. Returns `None` after an error, or if the reply is too
    /// late.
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
    flaw: Option<Flaw>,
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
        let old = old.cloned();
        let new = new.clone();
        let flaw = self.flaw;
        self.send(move |table| {
            if flaw == Some(Flaw::SwapDoesNotCompare) {
                table.records.insert(new.key.clone(), new);
                return true;
            }
            table.compare_and_swap(old.as_ref(), &new)
        })
        .await
    }

    async fn keys(&mut self, _: Option<&RecordKey>, _: u32) -> Result<Vec<RecordKey>> {
        unreachable!("the clients list nothing")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64> {
        unreachable!("the clients do not sweep")
    }
}

const SEEDS: u64 = 300;
const STEPS: u32 = 400;
