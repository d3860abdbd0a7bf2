use std::time::Duration;

use super::{Demand, Permits, single_guard, unless_contended};
use crate::{
    acquire::Acquisition,
    client::{Lock, Redlock},
    held::Guard,
    outcome::Error,
    types::{ConfigError, Part},
};

impl Redlock {
    /// Creates a semaphore that allows at most `permits` holders across all processes. `permits`
    /// must be between 1 and 256.
    ///
    /// This doesn't contact the nodes, so you can create a semaphore wherever you need one.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), redlock_core::Error> {
    /// # let redlock = redlock_testkit::redlock(3);
    /// let permit = redlock.semaphore("render", 5).acquire().await?;
    /// permit.while_held(async { println!("one of at most five renders") }).await?;
    /// permit.release().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn semaphore(&self, name: impl AsRef<str>, permits: usize) -> Semaphore {
        // An invalid count is reported later, by each call that acquires permits.
        let count = permits.clamp(1, Part::MAX_PERMITS);
        Semaphore {
            permits: Permits::new(self, name.as_ref(), Part::Gate, Part::Permit, count),
            count: permits,
        }
    }
}

/// A distributed counting semaphore that limits concurrency across processes, created by
/// [`Redlock::semaphore`].
///
/// Each permit is an ordinary lock with its own [`Guard`], so it is renewed automatically and can
/// be lost. All clients should use the same number of permits. If they disagree, the highest number
/// is the effective limit.
///
/// # Fairness
///
/// Waiting processes queue on an additional lock called the gate. The process holding the gate
/// serves its waiting tasks in one batch, up to the total number of permits, which takes about four
/// round trips. When multiple permits are free, a new caller may bypass the queue and take all but
/// the last one.
///
/// If a waiting process crashes, it delays the others by at most about two seconds, regardless of
/// the TTL. The delay is longer with high-latency nodes.
///
/// # Keys
///
/// A semaphore named `render` uses locks named `render#redlocks:{37ec}permit:0` and so on. The hash
/// tag is derived from the name, so Redis Cluster distributes different semaphores across its
/// masters.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing until you acquire a permit"]
pub struct Semaphore {
    permits: Permits,
    count: usize,
}

impl Semaphore {
    /// Sets how long to wait for permits. Defaults to the
    /// [builder's timeout](crate::RedlockBuilder::timeout), or no limit if that isn't set.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// Configures the permits' underlying locks, for example their [`ttl`](Lock::ttl) or
    /// [`owner`](Lock::owner).
    pub fn configure_lock(mut self, configure: impl FnOnce(Lock) -> Lock) -> Self {
        self.permits.lock = configure(self.permits.lock);
        self
    }

    /// Acquires a permit, waiting until one is available. Dropping the guard releases the permit.
    ///
    /// Waiting processes are served in turn, and tasks within a process receive permits in the
    /// order they started waiting.
    ///
    /// # Errors
    ///
    /// Returns any error from awaiting a [`Lock`], or [`Error::Config`] if the number of permits is
    /// invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn acquire(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.begin()?;
            let guards = this.acquire_permits(&acquisition, 1).await;
            acquisition.complete(guards.map(single_guard))
        }
    }

    /// Attempts to acquire a permit without waiting. Returns `None` if all permits are held.
    ///
    /// This method bypasses the queue, so it may take a permit ahead of a waiting caller.
    ///
    /// It is suitable for load shedding. Finding that the semaphore is full requires reading every
    /// permit, but concurrent calls on the same `Redlock` share that read. Nothing is cached, so
    /// `None` means that each permit was taken at some point during the call.
    ///
    /// In a request handler, also set a [`timeout`](Self::timeout). Without one, calls queue up in
    /// this process without limit while they arrive faster than the nodes can handle them.
    ///
    /// # Errors
    ///
    /// Returns any error from [`Lock::try_acquire`], or [`Error::Config`] if the number of permits
    /// is invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.begin()?;
            unless_contended(acquisition.complete(this.permits.try_acquire(&acquisition).await))
        }
    }

    /// Acquires the given number of permits, waiting if necessary.
    ///
    /// Permits are collected one at a time as they become available, so callers that only need a
    /// single permit can't starve this call. Don't call this while holding a permit from the same
    /// semaphore, as that can deadlock.
    ///
    /// # Errors
    ///
    /// Returns any error from [`acquire`](Self::acquire), or [`Error::Config`] if the semaphore has
    /// fewer permits than requested. No permits are held after an error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, anything it acquired is released in the background.
    pub fn acquire_many(
        &self,
        permits: usize,
    ) -> impl Future<Output = Result<Vec<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            check_permit_count(this.count, Part::MAX_PERMITS)?;
            check_permit_count(permits, this.count)?;
            let acquisition = this.begin()?;
            let guards = match this.acquire_permits(&acquisition, permits).await {
                Ok(guards) => guards,
                Err(error) => return acquisition.complete(Err(error)).map(|guard| vec![guard]),
            };
            // Observers see one call for each permit.
            let mut first = Some(acquisition);
            let report = |guard| {
                let acquisition = match first.take() {
                    Some(acquisition) => acquisition,
                    None => this.begin()?,
                };
                acquisition.complete(Ok(guard))
            };
            guards.into_iter().map(report).collect()
        }
    }

    fn begin(&self) -> Result<Acquisition, Error> {
        check_permit_count(self.count, Part::MAX_PERMITS)?;
        Ok(self.permits.begin(Demand::Any(1))?)
    }

    async fn acquire_permits(
        &self,
        acquisition: &Acquisition,
        wanted: usize,
    ) -> Result<Vec<Guard>, Error> {
        if acquisition.has_zero_timeout() {
            let mut guards = Vec::new();
            while guards.len() < wanted {
                let guard = self.permits.try_acquire(acquisition).await;
                guards.push(guard.map_err(|error| acquisition.timed_out(error))?);
            }
            return Ok(guards);
        }
        self.permits.acquire(acquisition, Demand::Any(wanted)).await
    }
}

fn check_permit_count(count: usize, max: usize) -> Result<(), ConfigError> {
    if (1..=max).contains(&count) {
        return Ok(());
    }
    Err(ConfigError::new(format!(
        "the number of permits must be between 1 and {max}, got {count}"
    )))
}
