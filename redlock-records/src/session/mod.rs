//! The loop of a request: read the records with the store's time, apply the rules, and swap what
//! has changed. It needs no runtime.
//!
//! One token holds a resource at a time, because each swap replaces exactly the record on which its
//! decision rests. A swap may arrive late, but its expiry counts from the time of the read. So the
//! lock then lasts no longer than its holder has asked for.

mod format;
#[cfg(test)]
mod random_tests;
#[cfg(test)]
mod tests;

use std::{slice, time::Duration};

use redlock_core::{
    Cursor, Delivery, FailureKind, LockPage, NodeError, Operation, Reply, Request, Resource,
    ResourceSet, ServerId, Vote,
};

use crate::{
    rules::{self, Clock, Queue, Rejection, State},
    store::{OldRecord, Record, RecordConnection, RecordKey, Snapshot},
    time::StoreTime,
};

pub(crate) type Result<T> = std::result::Result<T, NodeError>;

/// The reads and swaps of one request.
pub(crate) struct Session<'a> {
    label: &'a str,
    tolerance: Duration,
    connection: &'a mut dyn RecordConnection,
    delivery: Delivery,
}

/// The two records of a resource, as they were read.
struct Stored {
    name: Resource,
    /// What the records meant at the time of the read. One in an unknown format counts as empty.
    state: State,
    lock: Found,
    queue: Found,
}

/// What a read has found under a key.
enum Found {
    Absent,
    Record(OldRecord),
    /// Data of another version or program, which must not be overwritten.
    UnknownFormat,
}

impl<'a> Session<'a> {
    pub(crate) fn new(label: &'a str, connection: &'a mut dyn RecordConnection) -> Self {
        let delivery = Delivery::NotSent;
        Self {
            label,
            tolerance: Duration::ZERO,
            connection,
            delivery,
        }
    }

    /// Sets the [tolerance](crate::RecordStore::clock_tolerance) of the store's clock.
    pub(crate) const fn with_tolerance(mut self, tolerance: Duration) -> Self {
        self.tolerance = tolerance;
        self
    }

    /// The delivery of an error at this point. From the first swap on, the request may have taken
    /// a resource, whatever the error itself claims.
    pub(crate) const fn delivery(&self) -> Delivery {
        self.delivery
    }

    /// Executes a request. An acquire that is refused frees the resources that it has taken.
    pub(crate) async fn call(&mut self, request: &Request) -> Result<Reply> {
        let (reply, taken) = self.execute(request).await?;
        if let (Vote::Refused(_), Ok(taken)) = (reply.vote, ResourceSet::new(taken)) {
            let mut release = request.clone();
            release.resources = taken;
            release.operation = Operation::Release { notify: true };
            self.execute(&release).await?;
        }
        Ok(reply)
    }

    /// Applies a rule to one resource, until no other client comes between the read and the swap.
    pub(crate) async fn change<T>(
        &mut self,
        name: &Resource,
        rule: impl Fn(&mut State, StoreTime) -> T,
    ) -> Result<T> {
        for _ in 0..MAX_CONFLICTS {
            let (clock, stored) = self.read_one(name).await?;
            self.check_format(slice::from_ref(&stored))?;
            let mut state = stored.state.clone();
            let output = rule(&mut state, clock.now);
            if self.write(&stored, &state).await? {
                return Ok(output);
            }
        }
        Err(self.too_many_conflicts())
    }

    /// Returns the store's time, and the state of each resource.
    pub(crate) async fn states(&mut self, names: &[Resource]) -> Result<(Clock, Vec<State>)> {
        let (clock, stored) = self.read(names).await?;
        self.check_format(&stored)?;
        Ok((
            clock,
            stored.into_iter().map(|stored| stored.state).collect(),
        ))
    }

    /// Returns a page of locks. It leaves out records in an unknown format.
    pub(crate) async fn list(&mut self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage> {
        // Only a read fails on a replica, and only a read is repeated on a new connection.
        self.identity().await?;
        let after = from.and_then(|cursor| RecordKey::parse(cursor.as_bytes()));
        let mut keys = self.connection.keys(after.as_ref(), PAGE).await?;
        let next = keys.last().map(|key| Cursor::new(key.as_str().as_bytes()));
        keys.retain(format::is_lock_key);
        if keys.is_empty() {
            return Ok(LockPage::new(Vec::new(), next));
        }
        let wanted = with_queues(keys.iter().cloned());
        let mut snapshot = self.connection.read(&wanted).await?;
        let clock = self.clock_of(&snapshot);
        let locks = keys.iter().filter_map(|key| {
            let name = format::decode_name(snapshot.records.get(key)?.data())?;
            let Stored { name, state, .. } = Stored::take(name, &mut snapshot);
            let is_wanted = name.as_str().starts_with(prefix);
            state.entry(name, clock).filter(|_| is_wanted)
        });
        Ok(LockPage::new(locks.collect(), next))
    }

    /// Reads the identity of the store, if it has one.
    pub(crate) async fn identity(&mut self) -> Result<Option<ServerId>> {
        let key = format::identity_key();
        let snapshot = self.connection.read(slice::from_ref(&key)).await?;
        let record = snapshot.records.get(&key);
        Ok(record.map(|record| format::server_id(record.data())))
    }

    /// Reads the identity of the store, and gives it one if necessary.
    pub(crate) async fn ensure_identity(&mut self) -> Result<ServerId> {
        for _ in 0..MAX_CONFLICTS {
            if let Some(id) = self.identity().await? {
                return Ok(id);
            }
            let no_random = |cause| self.error(FailureKind::Other, cause);
            let record = format::new_identity().map_err(no_random)?;
            self.swap(&Found::Absent, &record).await?;
        }
        Err(self.too_many_conflicts())
    }

    /// Applies a request to its resources, and writes them one by one. After a conflict, it decides
    /// again about the remaining ones. Also returns the resources that it has taken.
    async fn execute(&mut self, request: &Request) -> Result<(Reply, Vec<Resource>)> {
        let names = request.resources.as_slice();
        let mut granted = 0;
        let mut taken = Vec::new();
        for _ in 0..MAX_CONFLICTS + names.len() {
            let (clock, stored) = self.read(&names[granted..]).await?;
            let (states, answer) = self.decide(request, &stored, clock);
            let written = self.write_until_conflict(&stored, &states).await?;
            taken.extend(newly_held(&stored[..written], &states));
            if written == stored.len() {
                return answer.map(|reply| (reply, taken));
            }
            // After a refusal, the next round needs all resources to reach the same vote.
            if answer.is_ok_and(|reply| matches!(reply.vote, Vote::Granted { .. })) {
                granted += written;
            }
        }
        Err(self.too_many_conflicts())
    }

    /// Applies the rules. Returns the new states, and the answer that is due once they are stored.
    fn decide(
        &self,
        request: &Request,
        stored: &[Stored],
        clock: Clock,
    ) -> (Vec<State>, Result<Reply>) {
        let mut states: Vec<_> = stored.iter().map(|stored| stored.state.clone()).collect();
        let rejected = |why: Rejection| self.error(why.kind, why.reason);
        let mut apply_rules = || rules::execute(&mut states, request, clock).map_err(rejected);
        let answer = match (self.check_format(stored), request.operation) {
            (Ok(()), _) => apply_rules(),
            // A release fails too, but it still frees the resources that it can read.
            (Err(unknown_format), Operation::Release { .. }) => {
                apply_rules().and(Err(unknown_format))
            }
            (Err(unknown_format), _) => Err(unknown_format),
        };
        (states, answer)
    }

    /// Writes the new states in order, and stops at the first conflict. Returns how many came before
    /// that.
    async fn write_until_conflict(&mut self, old: &[Stored], new: &[State]) -> Result<usize> {
        for (index, (old, new)) in old.iter().zip(new).enumerate() {
            if !self.write(old, new).await? {
                return Ok(index);
            }
        }
        Ok(old.len())
    }

    /// Writes what has changed. Returns false, and writes nothing, if another client has changed the
    /// record of the lock since the read.
    ///
    /// A waiter changes only the queue, so it never makes a request of the holder fail.
    async fn write(&mut self, old: &Stored, new: &State) -> Result<bool> {
        if new.lock != old.state.lock {
            let record = format::lock_record(&old.name, &new.lock);
            if !self.swap(&old.lock, &record).await? {
                return Ok(false);
            }
        }
        if new.queue != old.state.queue {
            // The vote does not depend on the queue. Without this write, only the order suffers.
            let _ = self.write_queue(old, &new.queue).await;
        }
        Ok(true)
    }

    /// Writes a queue. After a conflict, it repeats the change on the newer one: a served ticket
    /// that stayed there would leave the lock unused at its next turn.
    async fn write_queue(&mut self, old: &Stored, new: &Queue) -> Result<()> {
        let record = format::queue_record(&old.name, new);
        let mut is_done = self.swap(&old.queue, &record).await?;
        for _ in 0..QUEUE_RETRIES {
            if is_done || matches!(old.queue, Found::UnknownFormat) {
                break;
            }
            let (_, newer) = self.read_one(&old.name).await?;
            let merged = newer.state.queue.with_change(&old.state.queue, new);
            let record = format::queue_record(&old.name, &merged);
            is_done = merged == newer.state.queue || self.swap(&newer.queue, &record).await?;
        }
        Ok(())
    }

    async fn swap(&mut self, old: &Found, new: &Record) -> Result<bool> {
        let old = match old {
            Found::Absent => None,
            Found::Record(record) => Some(record),
            Found::UnknownFormat => return Ok(false),
        };
        self.delivery = Delivery::Unknown;
        self.connection.swap(old, new).await
    }

    async fn read(&mut self, names: &[Resource]) -> Result<(Clock, Vec<Stored>)> {
        let keys = with_queues(names.iter().map(format::lock_key));
        let mut snapshot = self.connection.read(&keys).await?;
        let clock = self.clock_of(&snapshot);
        let take = |name: &Resource| Stored::take(name.clone(), &mut snapshot);
        Ok((clock, names.iter().map(take).collect()))
    }

    async fn read_one(&mut self, name: &Resource) -> Result<(Clock, Stored)> {
        let (clock, mut stored) = self.read(slice::from_ref(name)).await?;
        Ok((clock, stored.remove(0)))
    }

    const fn clock_of(&self, snapshot: &Snapshot) -> Clock {
        Clock {
            now: snapshot.now,
            tolerance: self.tolerance,
        }
    }

    fn check_format(&self, stored: &[Stored]) -> Result<()> {
        let is_unknown = |stored: &&Stored| matches!(stored.lock, Found::UnknownFormat);
        let Some(unknown) = stored.iter().find(is_unknown) else {
            return Ok(());
        };
        let key = format::lock_key(&unknown.name);
        let why = format!("the record {key} has an unknown format: upgrade redlocks, or delete it");
        Err(self.error(FailureKind::Misconfigured, why))
    }

    fn too_many_conflicts(&self) -> NodeError {
        self.error(FailureKind::Rejected, "too many swaps in a row have failed")
    }

    fn error(&self, kind: FailureKind, cause: impl ToString) -> NodeError {
        NodeError::new(self.label, kind).with_source(cause.to_string())
    }
}

impl Stored {
    /// Takes the records of a resource out of a snapshot.
    fn take(name: Resource, snapshot: &mut Snapshot) -> Self {
        let mut state = State::default();
        let mut take = |key, decode: format::Decode| match snapshot.records.remove(&key) {
            None => Found::Absent,
            Some(old) if decode(&name, old.data(), &mut state).is_some() => Found::Record(old),
            Some(_) => Found::UnknownFormat,
        };
        let key = format::lock_key(&name);
        let queue = take(format::queue_key(&key), format::decode_queue);
        let lock = take(key, format::decode_lock);
        state.expire(snapshot.now);
        Self {
            name,
            state,
            lock,
            queue,
        }
    }
}

/// The resources that had no holder when they were read, and have one in their new state.
fn newly_held<'a>(old: &'a [Stored], new: &'a [State]) -> impl Iterator<Item = Resource> + 'a {
    old.iter()
        .zip(new)
        .filter(|(old, new)| old.state.holder().is_none() && new.holder().is_some())
        .map(|(old, _)| old.name.clone())
}

/// The keys of these locks, and those of their queues.
fn with_queues(locks: impl Iterator<Item = RecordKey>) -> Vec<RecordKey> {
    let both = |key| [format::queue_key(&key), key];
    locks.flat_map(both).collect()
}

/// A conflict means that another request has succeeded, which usually ends this one with a refusal.
/// So only a store whose swap never succeeds should reach this limit.
const MAX_CONFLICTS: usize = 100;

const QUEUE_RETRIES: usize = 8;

/// How many keys one page of a listing examines.
const PAGE: u32 = 256;
