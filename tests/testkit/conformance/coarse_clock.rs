//! Tests clock tolerance against an in-memory record store that has a one-second clock resolution
//! and compares records by version.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use redlock_testkit::conformance::{Outcome, Rule, Subject, check};
use redlocks::{
    node::{LockNode, NodeError, async_trait},
    records::{
        Record, RecordConnection, RecordKey, RecordNode, RecordStore, Snapshot, StoreTime,
        VersionedRecord,
    },
};

/// A record's data and version.
type Versioned = (Vec<u8>, u64);

#[derive(Clone, Default)]
struct CoarseClockStore {
    records: Arc<Mutex<BTreeMap<RecordKey, Versioned>>>,
    /// The clock tolerance that the store declares to its node.
    store_tolerance: Duration,
    /// The clock tolerance that the subject declares to the suite.
    subject_tolerance: Duration,
}

#[async_trait]
impl RecordStore for CoarseClockStore {
    fn label(&self) -> &str {
        "coarse"
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        Ok(Box::new(self.clone()))
    }

    fn clock_tolerance(&self) -> Duration {
        self.store_tolerance
    }
}

#[async_trait]
impl RecordConnection for CoarseClockStore {
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot, NodeError> {
        let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let now = StoreTime::from_micros(seconds.cast_signed() * 1_000_000);
        let records = self.records.lock().unwrap();
        let found = keys.iter().filter_map(|key| {
            let (data, version) = records.get(key)?;
            Some((key.clone(), data.clone(), version.to_string()))
        });
        Ok(Snapshot::with_versions(now, found))
    }

    async fn compare_and_swap(
        &mut self,
        old: Option<&VersionedRecord>,
        new: &Record,
    ) -> Result<bool, NodeError> {
        let mut records = self.records.lock().unwrap();
        let current = records.get(&new.key).map(|(_, version)| *version);
        let expected = old.map(|old| old.version().unwrap().parse().unwrap());
        if current == expected {
            let version = current.map_or(1, |version| version + 1);
            records.insert(new.key.clone(), (new.data.clone(), version));
        }
        Ok(current == expected)
    }

    async fn keys(&mut self, _: Option<&RecordKey>, _: u32) -> Result<Vec<RecordKey>, NodeError> {
        unreachable!("the rules under test never list keys")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64, NodeError> {
        Ok(0)
    }
}

#[async_trait]
impl Subject for CoarseClockStore {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(RecordNode::new(self.clone()))
    }

    fn clock_tolerance(&self) -> Duration {
        self.subject_tolerance
    }
}

/// Returns whether `rule` passes with the given clock tolerances, in seconds.
async fn passes(rule: &str, store_tolerance: u64, subject_tolerance: u64) -> bool {
    let store = CoarseClockStore {
        store_tolerance: Duration::from_secs(store_tolerance),
        subject_tolerance: Duration::from_secs(subject_tolerance),
        ..CoarseClockStore::default()
    };
    check(Rule::named(rule).unwrap(), &store).await == Outcome::Passed
}

#[tokio::test]
async fn ttl_is_rounded_down_unless_store_declares_tolerance() {
    let rule = "ttl_is_never_rounded_down";
    let results = tokio::join!(passes(rule, 0, 1), passes(rule, 1, 1));
    assert_eq!(results, (false, true));
}

#[tokio::test]
async fn coarse_clock_fails_unless_subject_declares_tolerance() {
    let rule = "new_counter_starts_from_clock";
    assert!(passes(rule, 1, 1).await);
    // Check twice, because a badly timed one-second stall can make the clock look precise.
    let undeclared = tokio::join!(passes(rule, 1, 0), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        passes(rule, 1, 0).await
    });
    assert_ne!(undeclared, (true, true));
}
