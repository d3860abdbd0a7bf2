use std::time::Duration;

use super::{Demand, Permits, only, unless_contended};
use crate::{
    acquire::Acquisition,
    client::{Lock, Redlock},
    held::Guard,
    outcome::{Action, Error},
    types::Part,
};

impl Redlock {
    /// A reader-writer lock: either one writer, or up to 32 readers at the same time, in all
    /// processes together.
    ///
    /// ```
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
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
        let readers = (0..Part::READERS).map(Part::Reader);
        RwLock {
            permits: Permits::new(self, name.as_ref(), Part::RwGate, readers),
        }
    }
}

/// A distributed lock that allows either several readers or one writer. Created by
/// [`Redlock::rw_lock`].
///
/// It is a [`Semaphore`](crate::Semaphore) with 32 permits: a reader holds one of them, and a
/// writer all of them together. Both have an ordinary [`Guard`], which renews itself and can be
/// lost.
///
/// Neither side starves: while a writer waits or writes, new readers and writers take turns like
/// the waiters of an ordinary lock.
///
/// # Deadlocks
///
/// A task that holds a read guard must not wait for this lock again. A `write` would wait for the
/// task itself. A second `read` would wait behind any writer that has arrived meanwhile, and that
/// writer waits for the first guard. tokio's `RwLock` has the same rule.
///
/// # Keys
///
/// Writing needs nodes that support [several resources](Redlock::lock_all). The locks of
/// `rw_lock("prices")` are called `prices#redlocks:{d403}reader:0` and so on. In a Redis Cluster,
/// the hash tag keeps them in one hash slot. A name must not contain `{}` there, which disables
/// tags.
#[derive(Clone, Debug)]
#[must_use = "this holds nothing until you read or write"]
pub struct RwLock {
    permits: Permits,
}

impl RwLock {
    /// Sets how long to wait for the lock. Default: the
    /// [builder's](crate::RedlockBuilder::timeout), or no limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// Changes other settings of the locks, such as their [`ttl`](Lock::ttl) or
    /// [`owner`](Lock::owner).
    pub fn configure_lock(mut self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        self.permits.lock = settings(self.permits.lock);
        self
    }

    /// Acquires the lock for reading, waiting until there is no writer, and fewer than 32 readers.
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn read(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::Any(1))?;
            let mut result = this.wait_to_read(&acquisition).await;
            // The message then names the limit, which a reader may not expect.
            if let Err(Error::TimedOut { last, .. }) = &mut result
                && let Error::Contended(report) = &mut **last
            {
                report.action = Action::Read;
            }
            acquisition.hand_out(result)
        }
    }

    /// Tries to acquire the lock for reading. Returns `None` if a writer holds it or is waiting for
    /// it, or if there are already 32 readers.
    ///
    /// # Errors
    ///
    /// The same as for [`Lock::try_acquire`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn try_read(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::Any(1))?;
            unless_contended(
                acquisition.hand_out(this.permits.try_unless_closed(&acquisition).await),
            )
        }
    }

    /// Acquires the lock for writing, waiting until there are no readers and no other writer.
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`]. [`Error::Config`] if a node does not support locks on
    /// several resources.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn write(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.permits.begin(Demand::All)?;
            acquisition.hand_out(this.wait_to_write(&acquisition).await)
        }
    }

    /// Acquires the lock for writing, if it is free. `None` means that there are readers or another
    /// writer.
    ///
    /// # Errors
    ///
    /// Any error from [`Lock::try_acquire`]. [`Error::Config`] if a node does not support locks on
    /// several resources.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn try_write(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move { this.permits.lock_on(Demand::All)?.try_acquire().await }
    }

    async fn wait_to_read(&self, acquisition: &Acquisition) -> Result<Guard, Error> {
        if acquisition.has_no_time() {
            return self
                .permits
                .try_unless_closed(acquisition)
                .await
                .map_err(|error| acquisition.timed_out(error));
        }
        self.permits
            .acquire(acquisition, Demand::Any(1))
            .await
            .map(only)
    }

    async fn wait_to_write(&self, acquisition: &Acquisition) -> Result<Guard, Error> {
        if acquisition.has_no_time() {
            return acquisition.acquire().await;
        }
        self.permits
            .acquire(acquisition, Demand::All)
            .await
            .map(only)
    }
}
