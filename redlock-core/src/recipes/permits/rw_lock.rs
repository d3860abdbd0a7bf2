use std::time::Duration;

use super::{Demand, Permits, single_guard, unless_contended};
use crate::{
    acquire::Acquisition,
    client::{Lock, Redlock},
    held::Guard,
    outcome::{Action, Error},
    types::Part,
};

impl Redlock {
    /// Creates a reader-writer lock that allows either one writer or up to 32 concurrent readers
    /// across all processes.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), redlock_core::Error> {
    /// # let redlock = redlock_testkit::redlock(3);
    /// let prices = redlock.rw_lock("prices");
    /// let reading = prices.read().await?;
    /// // Other clients can read the prices now, but not change them.
    /// reading.release().await;
    ///
    /// let writing = prices.write().await?;
    /// // No other client can read or change them now.
    /// writing.release().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn rw_lock(&self, name: impl AsRef<str>) -> RwLock {
        let name = name.as_ref();
        RwLock {
            permits: Permits::new(self, name, Part::RwGate, Part::Reader, Part::READERS),
        }
    }
}

/// A distributed lock that allows either multiple readers or one writer, created by
/// [`Redlock::rw_lock`].
///
/// It works like a [`Semaphore`](crate::Semaphore) with 32 permits, where a reader holds one permit
/// and a writer holds all of them. Both receive an ordinary [`Guard`], so the lock is renewed
/// automatically and can be lost.
///
/// # Fairness
///
/// Neither readers nor writers starve. While a writer holds the lock or is waiting for it, new
/// readers and writers queue just as they would for an ordinary lock.
///
/// # Deadlocks
///
/// As with Tokio's `RwLock`, a task that holds a read guard must not wait for the same lock again.
/// Calling `write` would wait for the task's own guard. A second `read` would queue behind any
/// writer that arrived in the meantime, which is itself waiting for the first guard.
///
/// # Keys
///
/// Write locks require nodes that support [locking multiple resources](Redlock::lock_all).
/// `rw_lock("prices")` uses locks named `prices#redlocks:{d403}reader:0` and so on. On Redis
/// Cluster, the hash tag keeps them in the same slot, so the name must not contain `{}`, which
/// disables hash tags.
#[derive(Clone, Debug)]
#[must_use = "the lock is not acquired until you call `read` or `write`"]
pub struct RwLock {
    permits: Permits,
}

impl RwLock {
    /// Sets how long to wait for the lock. Defaults to the
    /// [builder's timeout](crate::RedlockBuilder::timeout), or no limit if that isn't set.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// Configures the underlying locks, for example their [`ttl`](Lock::ttl) or
    /// [`owner`](Lock::owner).
    pub fn configure_lock(mut self, configure: impl FnOnce(Lock) -> Lock) -> Self {
        self.permits.lock = configure(self.permits.lock);
        self
    }

    /// Acquires shared read access, waiting until there is no writer and there are fewer than 32
    /// readers.
    ///
    /// # Errors
    ///
    /// Returns any error from awaiting a [`Lock`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn read(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::Any(1))?;
            let mut result = this.wait_to_read(&acquisition).await;
            // Mention the reader limit in the error, since the caller may not expect one.
            if let Err(Error::TimedOut { last, .. }) = &mut result
                && let Error::AttemptRefused(report) = &mut **last
            {
                report.action = Action::Read;
            }
            acquisition.complete(result)
        }
    }

    /// Attempts to acquire shared read access without waiting. Returns `None` if a writer holds the
    /// lock or is waiting for it, or if there are already 32 readers.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Lock::try_acquire`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn try_read(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::Any(1))?;
            unless_contended(
                acquisition.complete(this.permits.try_acquire_unless_closed(&acquisition).await),
            )
        }
    }

    /// Acquires exclusive write access, waiting until there are no readers and no other writer.
    ///
    /// # Errors
    ///
    /// Returns any error from awaiting a [`Lock`], or [`Error::Config`] if a node doesn't support
    /// locking multiple resources.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn write(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::All)?;
            acquisition.complete(this.wait_to_write(&acquisition).await)
        }
    }

    /// Attempts to acquire exclusive write access without waiting. Returns `None` if the lock is
    /// held by readers or another writer.
    ///
    /// # Errors
    ///
    /// Returns any error from [`Lock::try_acquire`], or [`Error::Config`] if a node doesn't support
    /// locking multiple resources.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn try_write(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move { this.permits.lock_for(Demand::All)?.try_acquire().await }
    }

    async fn wait_to_read(&self, acquisition: &Acquisition) -> Result<Guard, Error> {
        if acquisition.has_zero_timeout() {
            return self
                .permits
                .try_acquire_unless_closed(acquisition)
                .await
                .map_err(|error| acquisition.timed_out(error));
        }
        self.permits
            .acquire(acquisition, Demand::Any(1))
            .await
            .map(single_guard)
    }

    async fn wait_to_write(&self, acquisition: &Acquisition) -> Result<Guard, Error> {
        if acquisition.has_zero_timeout() {
            return acquisition.acquire().await;
        }
        self.permits
            .acquire(acquisition, Demand::All)
            .await
            .map(single_guard)
    }
}
