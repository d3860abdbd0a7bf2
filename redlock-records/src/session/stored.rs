//! A resource's records, as a session read them.

use redlock_core::Resource;

use super::format;
use crate::{
    rules::{Lock, Queue, State},
    store::{Record, Snapshot, Swap, VersionedRecord},
};

/// A resource's lock and queue records, as they were read.
#[derive(Clone)]
pub(super) struct StoredResource {
    pub(super) name: Resource,
    /// The decoded state at the time of the read. Records in an unknown format count as empty.
    pub(super) state: State,
    pub(super) lock: Lookup,
    queue: Lookup,
}

impl StoredResource {
    /// Removes a resource's records from a snapshot and decodes them.
    pub(super) fn take(name: Resource, snapshot: &mut Snapshot) -> Self {
        let mut state = State::default();
        let mut take = |key, decode: format::Decode| match snapshot.records.remove(&key) {
            None => Lookup::Absent,
            Some(old) if decode(&name, old.data(), &mut state).is_some() => Lookup::Record(old),
            Some(_) => Lookup::UnknownFormat,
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

    /// Returns the swap that stores `lock`, unless the record must not be overwritten.
    pub(super) fn lock_swap(&self, lock: &Lock) -> Option<Swap<'_>> {
        self.lock.swap_for(format::lock_record(&self.name, lock))
    }

    /// Returns the swap that stores `queue`, unless it's unchanged or must not be overwritten.
    pub(super) fn queue_swap(&self, queue: &Queue) -> Option<Swap<'_>> {
        if *queue == self.state.queue {
            return None;
        }
        self.queue.swap_for(format::queue_record(&self.name, queue))
    }
}

/// The result of reading a key.
#[derive(Clone)]
pub(super) enum Lookup {
    Absent,
    Record(VersionedRecord),
    /// Data written by another version or application, which must not be overwritten.
    UnknownFormat,
}

impl Lookup {
    fn swap_for(&self, new: Record) -> Option<Swap<'_>> {
        match self {
            Self::Absent => Some(Swap::new(None, new)),
            Self::Record(old) => Some(Swap::new(Some(old), new)),
            Self::UnknownFormat => None,
        }
    }
}
