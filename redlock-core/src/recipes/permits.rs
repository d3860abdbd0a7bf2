//! What semaphores and reader-writer locks share: some permits, and a gate in front of them.
//!
//! Each permit is an ordinary lock, so there are never more holders than permits. The gate is one
//! more lock, and only decides the order. A caller that cannot have a permit at once waits for the
//! gate, and then waits for a permit while it holds the gate. So the permits have no queues, and
//! only one process watches them.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
    select_biased,
    stream::FuturesUnordered,
};

use crate::{
    acquire::{Guards, Position, ProcessState, Turn, Waiter},
    client::{Lock, Redlock},
    held::Guard,
    outcome::Error,
    rules::Renewal,
    types::KeyState,
};

/// Some locks, of which a caller needs any one.
#[derive(Clone, Debug)]
pub(super) struct Permits(Arc<[Lock]>);

/// The lock that a caller holds while it waits for permits.
#[derive(Clone, Debug)]
pub(super) struct Gate(Lock);

impl Permits {
    /// Creates a lock for each of these parts of the recipe `name`. There must be at least one.
    pub(super) fn new(redlock: &Redlock, name: &str, parts: impl Iterator<Item = String>) -> Self {
        Self(
            parts
                .map(|part| redlock.lock_parts(name, [part]).without_queue())
                .collect(),
        )
    }

    pub(super) fn with_settings(&self, settings: impl Fn(Lock) -> Lock) -> Self {
        Self(
            self.0
                .iter()
                .cloned()
                .map(|lock| settings(lock).without_queue())
                .collect(),
        )
    }

    /// Begins a call. Errors and events name the first permit.
    pub(super) fn begin(&self) -> Result<Waiter, Error> {
        Ok(self.0[0].begin()?)
    }

    /// Acquires a permit without waiting. The error is [`Error::Contended`] if others hold all of
    /// them.
    ///
    /// The first attempt is a guess, which saves a round trip while most permits are free.
    pub(super) async fn try_acquire(&self, call: &Waiter) -> Result<Guard, Error> {
        if let Some((turn, guess)) = self.shuffled(call).find_map(unused)
            && let Ok(guard) = guess.quick_attempt(Some(turn)).await
        {
            return Ok(guard);
        }
        // Try the free permits first, and then those about which the nodes disagree or have not
        // answered.
        let mut candidates = read_all(self.shuffled(call)).await;
        candidates.retain(|(_, keys)| {
            keys.as_ref()
                .is_none_or(|keys| keys.contains(&KeyState::Free))
        });
        candidates.sort_by_key(|(_, keys)| !keys.as_deref().is_some_and(is_free));
        let mut error = call.others_come_first();
        for (permit, _) in candidates {
            match permit.try_acquire().await {
                Err(contended @ Error::Contended(_)) => error = contended,
                result => return result,
            }
        }
        Err(error)
    }

    /// Waits for any permit. The caller holds the gate.
    pub(super) async fn acquire(
        &self,
        call: &Waiter,
        shared: &ProcessState,
    ) -> Result<Guard, Error> {
        for permit in free(self.shuffled(call)).await {
            if let Ok(guard) = permit.quick_attempt(permit.try_enter_queue()).await {
                return Ok(guard);
            }
        }
        let wait = |permit: Waiter| async move { permit.queue_and_contest(shared).await };
        let mut waits: FuturesUnordered<_> = self.shuffled(call).map(wait).collect();
        waits
            .next()
            .await
            .expect("`begin` has checked that there is a valid permit")
    }

    /// All permits as parts of `call`, starting at a random one.
    fn shuffled<'a>(&'a self, call: &'a Waiter) -> impl Iterator<Item = Waiter> + use<'a> {
        let (before, from) = self.0.split_at(call.random_index(self.0.len()));
        // `begin` has checked the settings, which are the same for all permits.
        from.iter()
            .chain(before)
            .filter_map(move |permit| permit.part_of(call).ok())
    }
}

impl Gate {
    pub(super) fn new(redlock: &Redlock, name: &str, part: &str) -> Self {
        Self(redlock.lock_parts(name, [part.to_owned()])).with_settings(|lock| lock)
    }

    /// Applies the settings of the permits, except those about the time for which a lock is held.
    pub(super) fn with_settings(self, settings: impl Fn(Lock) -> Lock) -> Self {
        let lock = settings(self.0).renewal(Renewal::off());
        Self(lock.max_hold(Duration::MAX).hold_at_least(Duration::ZERO))
    }

    /// Enters the queue of the tasks of this process.
    pub(super) fn enter_queue(&self, call: &Waiter) -> Result<Position, Error> {
        Ok(self.0.part_of(call)?.enter_queue())
    }

    /// The same gate for a caller that needs all permits at once. While it holds the gate, no other
    /// caller passes.
    pub(super) fn closing(&self) -> Self {
        Self(self.0.clone().owner(CLOSED))
    }

    /// Whether a caller that needs all permits holds the gate.
    pub(super) async fn is_closed(&self, call: &Waiter) -> bool {
        self.read_majority(call)
            .await
            .as_deref()
            .is_some_and(is_closed)
    }

    async fn read_majority(&self, call: &Waiter) -> Option<Vec<KeyState>> {
        self.0.part_of(call).ok()?.read_majority().await
    }

    /// Acquires one permit, and waits at the gate only if necessary.
    pub(super) async fn acquire_one(
        &self,
        call: &Waiter,
        permits: &Permits,
    ) -> Result<Guard, Error> {
        // Enter the queue first, so that tasks keep the order of their calls if they have to wait.
        let position = self.enter_queue(call)?;
        if let Some(Some(guard)) = call
            .until_timeout(self.bypass(call, permits, &position))
            .await
        {
            position.leave();
            return Ok(guard);
        }
        let purpose = format!("one of {}", permits.0.len());
        let permits = permits.clone();
        let guards = self.pass(call, position, purpose, move |call, shared| {
            let permits = permits.clone();
            async move { Ok(vec![permits.acquire(call, shared).await?]) }.boxed()
        });
        guards.await.map(only)
    }

    /// Acquires a permit without the gate, if no other caller waits or if permits are plentiful.
    ///
    /// The gate lets only one caller through at a time. If all new callers had to join its queue,
    /// that might never become empty again, although most permits are free.
    async fn bypass(&self, call: &Waiter, permits: &Permits, position: &Position) -> Option<Guard> {
        let is_first = !position.is_blocked();
        // Tasks of this process choose different permits, in the order of their first polls.
        let Some((turn, guess)) = permits.shuffled(call).find_map(unused) else {
            position.set_blocked();
            return None;
        };
        let gate = self.read_majority(call).await;
        let needed = if is_first && gate.as_deref().is_some_and(is_free) {
            match guess.quick_attempt(Some(turn)).await {
                Err(Error::Contended(_)) => 1,
                result => return result.ok(),
            }
        } else {
            drop(turn);
            PLENTY
        };
        if gate.is_some() {
            position.set_blocked();
        }
        if gate.as_deref().is_some_and(is_closed) || permits.0.len() < needed {
            return None;
        }
        let free = free(permits.shuffled(call).take(SAMPLE)).await;
        if free.len() < needed {
            return None;
        }
        for (turn, permit) in free.into_iter().filter_map(unused) {
            if let Ok(guard) = permit.quick_attempt(Some(turn)).await {
                return Some(guard);
            }
        }
        None
    }

    /// Waits for the gate, runs `acquire` while holding it, and releases the gate.
    ///
    /// If the call gives up, the next task with the same settings and `purpose` continues its work.
    pub(super) async fn pass<F>(
        &self,
        call: &Waiter,
        position: Position,
        purpose: String,
        acquire: F,
    ) -> Result<Vec<Guard>, Error>
    where
        F: for<'a> Fn(&'a Waiter, &'a ProcessState) -> BoxFuture<'a, Result<Vec<Guard>, Error>>
            + Send
            + Sync
            + 'static,
    {
        let gate = self.0.clone();
        let work = |call: Waiter, shared: Arc<ProcessState>| {
            async move {
                let gate = gate.part_of(&call)?;
                // If the gate is lost, start again. Otherwise, two callers could each collect some
                // of the permits.
                loop {
                    let mut lock = gate.contest(&shared).await?;
                    let more = select_biased! {
                        more = acquire(&call, &shared).fuse() => more?,
                        () = extend_until_lost(&gate, &mut lock).fuse() => continue,
                    };
                    return Ok(Guards { lock, more });
                }
            }
            .boxed()
        };
        Ok(call.in_turn(position, purpose, work).await?.more)
    }
}

/// Keeps a lock held while its caller waits for another. The background task must not do this: a
/// future that is no longer polled would then block all other clients forever.
pub(super) async fn extend_until_lost(call: &Waiter, guard: &mut Guard) {
    let ttl = call.ttl();
    loop {
        if guard.remaining() < ttl * 3 / 4
            && let Err(Error::Lost { .. }) = guard.extend(ttl).await
        {
            return;
        }
        call.sleep(ttl / 8).await;
    }
}

/// Takes the turn of this process for a permit, unless another of its tasks holds or wants it.
fn unused(permit: Waiter) -> Option<(Turn, Waiter)> {
    Some((permit.try_enter_queue()?, permit))
}

/// Returns those of these permits that are free on the nodes.
async fn free(permits: impl Iterator<Item = Waiter>) -> Vec<Waiter> {
    let permits = read_all(permits).await;
    permits
        .into_iter()
        .filter_map(|(permit, keys)| is_free(&keys?).then_some(permit))
        .collect()
}

/// Reads the keys of each permit from a majority of the nodes.
async fn read_all(permits: impl Iterator<Item = Waiter>) -> Vec<(Waiter, Option<Vec<KeyState>>)> {
    let read = |permit: Waiter| async move {
        let keys = permit.read_majority().await;
        (permit, keys)
    };
    join_all(permits.map(read)).await
}

/// Whether none of these nodes has a holder or a reservation.
fn is_free(keys: &[KeyState]) -> bool {
    keys.iter().all(|key| *key == KeyState::Free)
}

fn is_closed(gate: &[KeyState]) -> bool {
    gate.iter()
        .any(|key| matches!(key, KeyState::Held { token, .. } if token.owner() == Some(CLOSED)))
}

/// The only guard of a call that wanted one.
pub(super) fn only(mut guards: Vec<Guard>) -> Guard {
    guards
        .pop()
        .expect("a successful call has a guard for each permit that it wanted")
}

/// Turns the refusal of a call that only tries into `None`.
pub(super) fn unless_contended(result: Result<Guard, Error>) -> Result<Option<Guard>, Error> {
    match result {
        Err(Error::Contended(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// The owner label of a [closing](Gate::closing) gate.
const CLOSED: &str = "redlocks-writer";

/// A new caller looks at this many permits before it waits at the gate.
const SAMPLE: usize = 8;

/// It goes before waiting callers if this many of them are free.
const PLENTY: usize = 4;
