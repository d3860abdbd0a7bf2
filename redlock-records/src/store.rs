//! What a store implements, and the values that it receives and returns.

use std::collections::BTreeMap;

use redlock_core::{NodeError, NodeInfo, async_trait};

use crate::time::StoreTime;

/// A store with a clock and a table of records, such as a database. It knows nothing about locks.
/// [`RecordNode::new`](crate::RecordNode::new) turns it into a node.
///
/// `connect` and the methods of a connection run on the thread that renews all locks of the process.
/// **They must neither block nor log.** The node waits five seconds for each of them. Then it
/// cancels a method of a connection, but lets `connect` run on for up to five minutes.
///
/// This trait and [`RecordConnection`] are exempt from semantic versioning for now.
#[async_trait]
pub trait RecordStore: Send + Sync + 'static {
    /// The name of the store in errors and logs. It never changes, and contains no password.
    fn label(&self) -> &str;

    /// Opens a connection. The node keeps up to four. After any error, it drops that one and all
    /// idle ones.
    ///
    /// If the driver has a pool of its own, create one client for the store, and return a clone of it
    /// here. Do not borrow the client of the program: its pool can be exhausted, and its runtime can
    /// be blocked.
    ///
    /// # Errors
    ///
    /// [`NodeError`] with the [label](Self::label). Here and on a connection, use the kind
    /// `Misconfigured` if retrying cannot help. The node sets the delivery.
    ///
    /// The error of a driver can quote a record, and so the token of its holder. Pass on only the
    /// parts that cannot, such as the error's code.
    async fn connect(&self) -> Result<Box<dyn RecordConnection>, NodeError>;

    /// Whether the server holds this error of [`connect`](Self::connect) against the client's host,
    /// and blocks the host after too many. By default, it holds none against it.
    ///
    /// After such an error, the node pauses its logins: first for one second, and at most for five
    /// minutes. So do not return true for an error that a restart of the server can cause.
    fn is_held_against_host(&self, _error: &NodeError) -> bool {
        false
    }

    /// Returns the [risks](NodeInfo::with_risk) of the store's settings, without a request. The node
    /// adds its capabilities and the identity of the store.
    fn info(&self) -> NodeInfo {
        NodeInfo::new()
    }
}

/// A connection to a [`RecordStore`].
///
/// # Contract
///
/// Mutual exclusion depends on these rules:
///
/// * **A swap that has succeeded survives a crash and a failover.** With replicas, it is not enough
///   that the primary has written it to disk: every server that can take over must have it.
/// * **A read returns only such data**, because a renewal that changes nothing is granted on the read
///   alone.
/// * All records and times come from the primary, and none from a cache. **A read must fail on a
///   replica**, because a request that is refused writes nothing.
/// * All servers that accept writes have the same time.
/// * A swap is never sent twice, also not by the client library.
/// * Only [`sweep`](Self::sweep) deletes records.
///
/// A store that cannot promise the first two rules is as safe as a server with an asynchronous
/// replica: a failover can give a lock two holders.
///
/// No transaction or row lock may last across a round trip. Otherwise, a client that freezes would
/// block the others.
#[async_trait]
pub trait RecordConnection: Send {
    /// Returns the store's time and the committed data of these records, both from one request.
    /// There is at least one key.
    ///
    /// The time is rounded down. The clock must count milliseconds, or a smaller unit.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the store did not answer, or is not the primary.
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot, NodeError>;

    /// Stores a record if its key has exactly the data `old`, in one atomic step. `None`
    /// means that the key must be absent. Returns whether the record was stored.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the outcome is uncertain. **`Ok(false)` promises that nothing was written.**
    async fn swap(&mut self, old: Option<&[u8]>, new: &Record) -> Result<bool, NodeError>;

    /// Returns the first `limit` keys that follow `after`, in ascending order.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the store did not answer.
    async fn keys(
        &mut self,
        after: Option<&RecordKey>,
        limit: u32,
    ) -> Result<Vec<RecordKey>, NodeError>;

    /// Deletes up to `limit` records whose [`keep_until`](Record::keep_until) has passed on the
    /// store's clock, and returns how many.
    ///
    /// This may take several requests, such as a search and a deletion for each record. But each
    /// deletion must itself check that the record is still due, or has not changed since the search.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the store did not answer. This fails no lock.
    async fn sweep(&mut self, limit: u32) -> Result<u64, NodeError>;

    /// Ends a connection that has been idle, for servers that log an abrupt end. By default, the
    /// connection is just dropped.
    async fn close(self: Box<Self>) {}
}

/// The key of a record: 1 to 64 digits and lower-case ASCII letters. So it needs no escaping, and no
/// collation can confuse two keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct RecordKey(pub(crate) String);

impl RecordKey {
    /// Reads a key that the store has returned. `None` if it is not the key of a record.
    #[must_use]
    pub fn parse(key: impl AsRef<[u8]>) -> Option<Self> {
        let key = str::from_utf8(key.as_ref()).ok()?;
        let is_allowed = |byte: u8| byte.is_ascii_digit() || byte.is_ascii_lowercase();
        let is_valid = (1..=64).contains(&key.len()) && key.bytes().all(is_allowed);
        is_valid.then(|| Self(key.to_owned()))
    }

    /// The text of the key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A record that a store is asked to [write](RecordConnection::swap).
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[non_exhaustive]
pub struct Record {
    /// The key.
    pub key: RecordKey,
    /// A line of ASCII text of any length, usually under 200 bytes. It contains the secret token of
    /// the holder, so keep it out of errors.
    #[debug(skip)]
    pub data: Vec<u8>,
    /// After this time, the store may [delete](RecordConnection::sweep) the record.
    pub keep_until: StoreTime,
}

/// The result of a [read](RecordConnection::read).
#[derive(Clone, derive_more::Debug)]
pub struct Snapshot {
    pub(crate) now: StoreTime,
    #[debug(skip)]
    pub(crate) records: BTreeMap<RecordKey, Vec<u8>>,
}

impl Snapshot {
    /// Creates a snapshot from the store's time, and the key and data of each record that exists.
    #[must_use]
    pub fn new(now: StoreTime, records: impl IntoIterator<Item = (RecordKey, Vec<u8>)>) -> Self {
        let records = records.into_iter().collect();
        Self { now, records }
    }
}
