//! The connections of a node, with their time limits.

use std::{
    sync::{
        Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use redlock_core::{FailureKind, NodeError, async_trait};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    session::Result,
    store::{Record, RecordConnection, RecordKey, RecordStore, Snapshot},
};

/// A store, and a few connections to it.
pub(super) struct Pool {
    pub(super) store: Box<dyn RecordStore>,
    permits: Semaphore,
    /// The connections that no request uses, each with its last use. The latest is at the end.
    idle: Mutex<Vec<(Connection, Instant)>>,
    /// Whether the latest step has succeeded, and no connection has been closed since.
    is_connected: AtomicBool,
}

type Connection = Box<dyn RecordConnection>;

/// The right to use one connection. It connects when that is needed, and limits the time of each
/// step. A connection that has failed is never used again.
pub(super) struct Pooled<'a> {
    pool: &'a Pool,
    /// `None` during a step, so a step that fails or is cancelled drops it.
    connection: Option<Connection>,
    _permit: SemaphorePermit<'a>,
}

impl Pool {
    pub(super) fn new(store: impl RecordStore) -> Self {
        Self {
            store: Box::new(store),
            permits: Semaphore::new(MAX_CONNECTIONS),
            idle: Mutex::default(),
            is_connected: AtomicBool::new(false),
        }
    }

    /// Waits until fewer than [`MAX_CONNECTIONS`] are in use.
    pub(super) async fn get(&self) -> Pooled<'_> {
        let permit = self
            .permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        Pooled {
            pool: self,
            connection: self.idle().pop().map(|(connection, _)| connection),
            _permit: permit,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Awaits an answer for at most [`STEP_TIMEOUT`].
    pub(super) async fn in_time<T>(&self, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let timed_out = |_| NodeError::timed_out(self.store.label(), STEP_TIMEOUT);
        timeout(STEP_TIMEOUT, answer).await.map_err(timed_out)?
    }

    /// Closes idle connections, for as long as the pool exists.
    pub(super) async fn close_idle_connections(pool: Weak<Self>) {
        loop {
            let since = Instant::now();
            sleep_until(since + IDLE_TIMEOUT).await;
            let Some(pool) = Weak::upgrade(&pool) else {
                return;
            };
            let unused: Vec<_> = pool
                .idle()
                .extract_if(.., |(_, used)| *used < since)
                .collect();
            pool.is_connected
                .fetch_and(unused.is_empty(), Ordering::Relaxed);
            let closing = unused.into_iter().map(|(connection, _)| connection.close());
            let _ = timeout(STEP_TIMEOUT, join_all(closing)).await;
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pooled<'_> {
    /// Takes the connection out for one step, and opens it if necessary.
    async fn take(&mut self) -> Result<Connection> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => self.pool.in_time(self.pool.store.connect()).await,
        }
    }

    /// Puts the connection back if the step succeeds.
    fn finish<T>(&mut self, connection: Connection, result: Result<T>) -> Result<T> {
        self.pool
            .is_connected
            .store(result.is_ok(), Ordering::Relaxed);
        match result {
            Ok(_) => self.connection = Some(connection),
            // The others are probably broken too, or lead to a former primary.
            Err(_) => self.pool.idle().clear(),
        }
        result
    }
}

#[async_trait]
impl RecordConnection for Pooled<'_> {
    async fn read(&mut self, keys: &[RecordKey]) -> Result<Snapshot> {
        loop {
            let was_open = self.connection.is_some();
            let mut connection = self.take().await?;
            let result = self.pool.in_time(connection.read(keys)).await;
            match self.finish(connection, result) {
                // The server may have closed the connection while it was idle. Only a read can be
                // repeated on a new one, and each request begins with a read.
                Err(error) if was_open && error.kind() != FailureKind::TimedOut => {}
                result => return result,
            }
        }
    }

    async fn swap(&mut self, old: Option<&[u8]>, new: &Record) -> Result<bool> {
        let mut connection = self.take().await?;
        let result = self.pool.in_time(connection.swap(old, new)).await;
        self.finish(connection, result)
    }

    async fn keys(&mut self, after: Option<&RecordKey>, limit: u32) -> Result<Vec<RecordKey>> {
        let mut connection = self.take().await?;
        let result = self.pool.in_time(connection.keys(after, limit)).await;
        self.finish(connection, result)
    }

    async fn sweep(&mut self, limit: u32) -> Result<u64> {
        let mut connection = self.take().await?;
        let result = self.pool.in_time(connection.sweep(limit)).await;
        self.finish(connection, result)
    }
}

impl Drop for Pooled<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.pool.idle().push((connection, Instant::now()));
        }
    }
}

const MAX_CONNECTIONS: usize = 4;

/// Longer than the stalls of an ordinary day, and short enough to renew a lock with the default TTL
/// on a new connection.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection is closed after it has been idle for this long, or up to twice as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
