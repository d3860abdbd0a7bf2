//! Verifies that a real MySQL or MariaDB server swaps a batch of records completely or not at all.

use std::{ops::Range, sync::Arc};

use redlock_testkit::NodeExt;
use redlocks::{
    mysql::MySqlStore,
    node::{Fence, NodeError, ResourceSet, Token, Ttl, Vote, async_trait},
    records::{
        Record, RecordConnection, RecordKey, RecordNode, RecordStore, Snapshot, Swap,
        VersionedRecord,
    },
};
use redlocks_tests::mysql::MySql;
use tokio::{select, sync::Mutex};

use crate::support::{HOUR, begin_with, create_table, key_literal, open, resource, wait_until};

fn name(number: usize) -> String {
    format!("r{number:03}")
}

fn set(numbers: Range<usize>) -> ResourceSet {
    ResourceSet::new(numbers.map(|number| resource(&name(number)))).unwrap()
}

fn token(text: &str) -> Token {
    Token::from_bytes(text).unwrap()
}

async fn acquire_all(node: &RecordNode, names: &ResourceSet) -> Result<Vote, NodeError> {
    let ttl = Ttl::new(HOUR).unwrap();
    node.acquire(names, &token("mine"), ttl).await
}

/// Returns how many records `acquire_all` holds.
fn held(server: &MySql) -> usize {
    let count = server.sql("SELECT COUNT(*) FROM redlocks WHERE data LIKE '%mine%'");
    count.unwrap().parse().unwrap()
}

/// Leaves a record behind for each of the names, so that the next acquire replaces it.
async fn use_once(node: &RecordNode, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let ttl = Ttl::new(HOUR).unwrap();
        let name = resource(&name(number));
        // A fencing counter keeps the record from being swept.
        node.acquire_fenced(&name, &token("past"), ttl, Fence::default())
            .await
            .unwrap();
        node.release(&name, &token("past")).await.unwrap();
    }
}

/// What a [`Watched`] store's connections share.
#[derive(Default)]
struct Watch {
    /// A statement to run between the read and the next batch of several records.
    interference: Option<(Arc<MySql>, String)>,
    /// The result of each batch of several records.
    results: Vec<usize>,
}

struct Watched<T>(T, Arc<Mutex<Watch>>);

fn open_watched(server: &MySql) -> (RecordNode, Arc<Mutex<Watch>>) {
    let watch = Arc::default();
    let store = Watched(MySqlStore::open(server.url()).unwrap(), Arc::clone(&watch));
    (RecordNode::new(store), watch)
}

#[async_trait]
impl RecordStore for Watched<MySqlStore> {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError> {
        let connection = self.0.connect().await?;
        Ok(Box::new(Watched(connection, Arc::clone(&self.1))))
    }
}

#[async_trait]
impl RecordConnection for Watched<Box<dyn RecordConnection>> {
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot, NodeError> {
        self.0.read(keys).await
    }

    async fn compare_and_swap(
        &mut self,
        old: Option<&VersionedRecord>,
        new: &Record,
    ) -> Result<bool, NodeError> {
        self.0.compare_and_swap(old, new).await
    }

    async fn compare_and_swap_batch(&mut self, swaps: &[Swap<'_>]) -> Result<usize, NodeError> {
        if swaps.len() == 1 {
            return self.0.compare_and_swap_batch(swaps).await;
        }
        let mut watch = self.1.lock().await;
        if let Some((server, statement)) = watch.interference.take() {
            server.sql(&statement).unwrap();
        }
        let count = self.0.compare_and_swap_batch(swaps).await?;
        watch.results.push(count);
        Ok(count)
    }

    async fn keys(
        &mut self,
        after: Option<&RecordKey>,
        limit: u32,
    ) -> Result<Vec<RecordKey>, NodeError> {
        self.0.keys(after, limit).await
    }

    async fn sweep(&mut self, _limit: u32) -> Result<u64, NodeError> {
        Ok(0)
    }
}

#[tokio::test]
async fn large_set_is_written_in_few_statements() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    let (node, watch) = open_watched(&server);
    use_once(&node, (0..300).step_by(7)).await;
    let names = set(0..300);

    assert_eq!(acquire_all(&node, &names).await.unwrap(), Vote::granted());
    assert_eq!(held(&server), 300);
    let released = node.release(&names, &token("mine")).await;
    assert_eq!(released.unwrap(), Vote::granted());
    assert_eq!(held(&server), 0);
    assert_eq!(watch.lock().await.results, [128, 128, 44, 128, 128, 44]);
}

#[tokio::test]
async fn longest_names_survive_batching() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    let long = |letter: &str| resource(&letter.repeat(16 * 1024 / letter.len()));
    let names = ResourceSet::new(["a", "é", "🔒", "%"].map(long)).unwrap();
    for _ in 0..2 {
        assert_eq!(acquire_all(&node, &names).await.unwrap(), Vote::granted());
        let released = node.release(&names, &token("mine")).await;
        assert_eq!(released.unwrap(), Vote::granted());
    }
}

/// Covers records that are absent and present, at the start, in the middle and at the end of the
/// batch. MyISAM can't roll back a statement, so it must get single swaps, and a hand-written
/// migration may allow NULLs.
#[tokio::test]
async fn record_taken_after_read_leaves_nothing_held() {
    let server = Arc::new(MySql::start().unwrap());
    create_table(&server, &server.url());
    for table in [
        "ENGINE = InnoDB",
        "MODIFY data LONGBLOB NULL",
        "ENGINE = MyISAM",
    ] {
        for taken in (0..6).map(name) {
            let reset = format!("DELETE FROM redlocks; ALTER TABLE redlocks {table}");
            server.sql(&reset).unwrap();
            let (node, watch) = open_watched(&server);
            use_once(&node, [0, 2, 4]).await;
            let take = format!(
                "REPLACE INTO redlocks VALUES ({}, 'redlocks1 {taken} held,theirs,{FAR}', {FAR})",
                key_literal(&taken)
            );
            watch.lock().await.interference = Some((Arc::clone(&server), take));

            let vote = acquire_all(&node, &set(0..6)).await.unwrap();
            assert!(
                matches!(vote, Vote::Refused(_)),
                "{table}, {taken}: {vote:?}"
            );
            assert_eq!(held(&server), 0, "{table}, {taken}");
            let released = node.release(resource(&taken), &token("theirs")).await;
            assert_eq!(released.unwrap(), Vote::granted(), "{table}, {taken}");
        }
    }
}

/// Deleting a row breaks its lock, so a renewal that read the row earlier must not bring it back.
#[tokio::test]
async fn record_deleted_after_read_is_not_recreated() {
    let server = Arc::new(MySql::start().unwrap());
    let (node, watch) = open_watched(&server);
    let names = set(0..4);
    acquire_all(&node, &names).await.unwrap();
    let delete = format!("DELETE FROM redlocks WHERE id = {}", key_literal(&name(2)));
    watch.lock().await.interference = Some((Arc::clone(&server), delete));

    let vote = node
        .extend(&names, &token("mine"), Ttl::new(2 * HOUR).unwrap())
        .await;
    assert_eq!(vote.unwrap(), Vote::not_held());
    assert_eq!(held(&server), 3);
}

#[tokio::test]
async fn blocked_row_does_not_keep_rest_of_batch_locked() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    use_once(&node, 0..8).await;
    let lock_rows = |condition| {
        let key = key_literal(&name(4));
        format!("SELECT COUNT(*) FROM redlocks WHERE id {condition} {key} FOR UPDATE SKIP LOCKED")
    };
    let _transaction = begin_with(&server, &lock_rows("=")).await;

    let names = set(0..8);
    let blocked = async {
        loop {
            acquire_all(&node, &names).await.unwrap_err();
        }
    };
    let waiting = || {
        let sql = "SELECT id FROM information_schema.processlist WHERE info LIKE 'UPDATE%'";
        server.sql(sql).unwrap()
    };
    let others_are_unlocked = async || {
        let before = waiting();
        // The other seven records, and the table's identity.
        let are_unlocked = server.sql(&lock_rows("<>")).unwrap() == "8";
        // Each attempt uses a new connection, so the same ID means it's still the same attempt.
        are_unlocked && !before.is_empty() && waiting() == before
    };
    select! {
        () = blocked => {}
        () = wait_until("the acquire waits without locking other rows", others_are_unlocked) => {}
    }
}

/// An insert can't skip a locked gap, so the batch waits with its own rows locked.
#[tokio::test]
async fn waiting_batch_does_not_lock_unrelated_rows() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    use_once(&node, 1..16).await;
    server.sql("ANALYZE TABLE redlocks").unwrap();
    let lock_gap = format!(
        "SELECT 1 FROM redlocks WHERE id = {} FOR UPDATE",
        key_literal(&name(0))
    );
    let _transaction = begin_with(&server, &lock_gap).await;

    let names = set(0..12);
    let blocked = async {
        loop {
            acquire_all(&node, &names).await.unwrap_err();
        }
    };
    // Four records are unrelated, as is the table's identity.
    let unlocked = "SELECT COUNT(*) FROM redlocks FOR UPDATE SKIP LOCKED";
    let only_own_rows_are_locked = async || server.sql(unlocked).unwrap() == "5";
    select! {
        () = blocked => {}
        () = wait_until("the batch waits with only its own rows locked", only_own_rows_are_locked) => {}
    }
}

/// A time in microseconds that won't be reached during a test.
const FAR: i64 = 9_000_000_000_000_000;
