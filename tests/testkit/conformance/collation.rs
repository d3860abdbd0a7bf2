//! Verifies that the suite rejects an in-memory record store that doesn't list its keys in byte
//! order.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use redlock_testkit::conformance::{Outcome, Rule, Subject, check};
use redlocks::{
    node::{LockNode, NodeError, async_trait},
    records::{
        Record, RecordConnection, RecordKey, RecordNode, RecordStore, Snapshot, StoreTime,
        VersionedRecord,
    },
};

/// Maps a key to the string that it's sorted by.
type Collation = fn(&str) -> String;

#[derive(Clone)]
struct CollatedStore {
    records: Arc<Mutex<BTreeMap<RecordKey, Vec<u8>>>>,
    collation: Collation,
}

#[async_trait]
impl RecordStore for CollatedStore {
    fn label(&self) -> &str {
        "collated"
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        Ok(Box::new(self.clone()))
    }
}

#[async_trait]
impl RecordConnection for CollatedStore {
    /// The clock stands still, so no lock expires.
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot, NodeError> {
        let records = self.records.lock().unwrap();
        let found = keys
            .iter()
            .filter_map(|key| Some((key.clone(), records.get(key)?.clone())));
        Ok(Snapshot::new(StoreTime::default(), found))
    }

    async fn compare_and_swap(
        &mut self,
        old: Option<&VersionedRecord>,
        new: &Record,
    ) -> Result<bool, NodeError> {
        let mut records = self.records.lock().unwrap();
        let current = records.get(&new.key).map(Vec::as_slice);
        let is_unchanged = current == old.map(VersionedRecord::data);
        if is_unchanged {
            records.insert(new.key.clone(), new.data.clone());
        }
        Ok(is_unchanged)
    }

    async fn keys(
        &mut self,
        after: Option<&RecordKey>,
        limit: u32,
    ) -> Result<Vec<RecordKey>, NodeError> {
        let sort_key = |key: &RecordKey| (self.collation)(key.as_str());
        let mut keys: Vec<_> = self.records.lock().unwrap().keys().cloned().collect();
        keys.retain(|key| Some(sort_key(key)) > after.map(sort_key));
        keys.sort_by_key(sort_key);
        keys.truncate(limit as usize);
        Ok(keys)
    }

    async fn sweep(&mut self, _: u32) -> Result<u64, NodeError> {
        Ok(0)
    }
}

#[async_trait]
impl Subject for CollatedStore {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(RecordNode::new(self.clone()))
    }
}

async fn check_with(collation: Collation) -> Outcome {
    let rule = Rule::named("list_does_not_depend_on_collation").unwrap();
    let records = Arc::default();
    check(rule, &CollatedStore { records, collation }).await
}

#[tokio::test]
async fn store_in_byte_order_passes() {
    assert_eq!(check_with(str::to_owned).await, Outcome::Passed);
}

#[tokio::test]
async fn store_with_another_collation_fails() {
    let collations: [(&str, Collation); 5] = [
        ("ignores hyphens", |key| key.replace('-', "")),
        ("hyphens last", |key| key.replace('-', "~")),
        ("numeric", |key| key.replacen("10-", "9z-", 1)),
        ("Czech", |key| key.replace("ch", "h~")),
        ("Danish", |key| key.replace("aa", "~")),
    ];
    for (name, collation) in collations {
        let outcome = check_with(collation).await;
        assert!(
            matches!(&outcome, Outcome::Failed(message) if message.contains("byte order")),
            "{name}: {outcome:?}"
        );
    }
}
