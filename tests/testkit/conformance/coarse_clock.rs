//! A store of records whose clock shows only whole seconds, and which compares versions.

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

/// The data and the version of a record.
type Versioned = (Vec<u8>, u64);

#[derive(Clone, Default)]
struct Coarse {
    records: Arc<Mutex<BTreeMap<RecordKey, Versioned>>>,
    /// What the store tells its node.
    of_store: Duration,
    /// What the subject tells the suite.
    of_subject: Duration,
}

#[async_trait]
impl RecordStore for Coarse {
    fn label(&self) -> &str {
        "coarse"
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        Ok(Box::new(self.clone()))
    }

    fn clock_tolerance(&self) -> Duration {
        self.of_store
    }
}

#[async_trait]
impl RecordConnection for Coarse {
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
        unreachable!("these rules list nothing")
    }

    async fn sweep(&mut self, _: u32) -> Result<u64, NodeError> {
        Ok(0)
    }
}

#[async_trait]
impl Subject for Coarse {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(RecordNode::new(self.clone()))
    }

    fn clock_tolerance(&self) -> Duration {
        self.of_subject
    }
}

/// Checks a rule with these tolerances of the store and the subject, in seconds.
async fn holds(rule: &str, of_store: u64, of_subject: u64) -> bool {
    let store = Coarse {
        of_store: Duration::from_secs(of_store),
        of_subject: Duration::from_secs(of_subject),
        ..Coarse::default()
    };
    check(Rule::named(rule).unwrap(), &store).await == Outcome::Passed
}

#[tokio::test]
async fn a_ttl_is_rounded_down_unless_the_store_declares_its_tolerance() {
    let rule = "ttl_is_never_rounded_down";
    let results = tokio::join!(holds(rule, 0, 1), holds(rule, 1, 1));
    assert_eq!(results, (false, true));
}

#[tokio::test]
async fn a_coarse_clock_is_accepted_only_from_a_subject_that_declares_it() {
    let rule = "new_counter_starts_from_clock";
    assert!(holds(rule, 1, 1).await);
    // If the machine pauses for a second at the wrong moment, the clock looks precise.
    let undeclared = tokio::join!(holds(rule, 1, 0), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        holds(rule, 1, 0).await
    });
    assert_ne!(undeclared, (true, true));
}
