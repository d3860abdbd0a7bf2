//! Provides an in-memory record table and request builders for the unit tests.

use std::{collections::BTreeMap, time::Duration};

use redlock_core::{
    FailureKind, Fence, NodeError, Operation, Request, Resource, ResourceSet, Token, Ttl,
};

use crate::{Record, RecordKey, Snapshot, StoreTime, VersionedRecord};

pub(crate) const TTL: Duration = Duration::from_secs(10);

/// A record store's data and clock.
pub(crate) struct Table {
    pub(crate) now: StoreTime,
    pub(crate) records: BTreeMap<RecordKey, Record>,
}

impl Default for Table {
    fn default() -> Self {
        Self {
            now: StoreTime::from_micros(1_000_000_000_000_000),
            records: BTreeMap::new(),
        }
    }
}

impl Table {
    pub(crate) fn read(&self, keys: &[RecordKey]) -> Snapshot {
        let found = keys.iter().filter_map(|key| self.records.get(key));
        Snapshot::new(
            self.now,
            found.map(|record| (record.key.clone(), record.data.clone())),
        )
    }

    pub(crate) fn is_unchanged(&self, old: Option<&VersionedRecord>, key: &RecordKey) -> bool {
        self.records.get(key).map(|record| &*record.data) == old.map(VersionedRecord::data)
    }

    pub(crate) fn compare_and_swap(&mut self, old: Option<&VersionedRecord>, new: &Record) -> bool {
        let is_unchanged = self.is_unchanged(old, &new.key);
        if is_unchanged {
            self.records.insert(new.key.clone(), new.clone());
        }
        is_unchanged
    }

    pub(crate) fn keys(&self, after: Option<&RecordKey>, limit: u32) -> Vec<RecordKey> {
        let later = self.records.keys().filter(|key| Some(*key) > after);
        later.take(limit as usize).cloned().collect()
    }

    pub(crate) fn sweep(&mut self, limit: u32) -> u64 {
        let mut deleted = 0;
        self.records.retain(|_, record| {
            let is_expired = record.keep_until < self.now && deleted < limit;
            deleted += u32::from(is_expired);
            !is_expired
        });
        deleted.into()
    }

    pub(crate) fn advance(&mut self, duration: Duration) {
        self.now = self.now.saturating_add(duration);
    }
}

pub(crate) fn name(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

/// Builds a request with one resource per letter in `names`.
pub(crate) fn request(names: &str, token: &str, operation: Operation) -> Request {
    let names = names.chars().map(|letter| name(&letter.to_string()));
    let token = Token::from_bytes(token).unwrap();
    Request::new(ResourceSet::new(names).unwrap(), token, operation)
}

pub(crate) fn acquire(fence: Option<Fence>) -> Operation {
    let ttl = Ttl::new(TTL).unwrap();
    Operation::Acquire { ttl, fence }
}

pub(crate) fn extend() -> Operation {
    let ttl = Ttl::new(TTL).unwrap();
    Operation::Extend { ttl }
}

pub(crate) const RELEASE: Operation = Operation::Release { notify: true };

pub(crate) fn closed() -> NodeError {
    NodeError::new("store", FailureKind::Closed)
}
