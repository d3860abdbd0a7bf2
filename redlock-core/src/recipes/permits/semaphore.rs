use std::time::Duration;

use super::{Demand, Permits, only, unless_contended};
use crate::{
    acquire::Acquisition,
    client::{Lock, Redlock},
    held::Guard,
    outcome::Error,
    types::{ConfigError, Part},
};

impl Redlock {
    /// Creates a semaphore that allows at most `permits` holders across all processes. `permits`
    /// must be between 1 and 64.
    ///
    /// ```
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// let permit = redlock.semaphore("render", 5).acquire().await?;
    /// // At most five tasks are here.
    /// permit.release().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Creating a semaphore sends no requests, so you can create one wherever you need it.
    pub fn semaphore(&self, name: impl AsRef<str>, permits: usize) -> Semaphore {
        // An invalid number is reported by each call.
        let parts = (0..permits.clamp(1, Part::MAX_PERMITS)).map(Part::Permit);
        Semaphore {
            permits: Permits::new(self, name.as_ref(), Part::Gate, parts),
            count: permits,
        }
    }
}

/// Limits how many clients do something at the same time. Created by [`Redlock::semaphore`].
///
/// A permit is an ordinary lock with its own [`Guard`]. It renews itself, and it can be lost. The
/// locks of the semaphore `render` are called `render#redlocks:{37ec}permit:0` and so on. The hash
/// tag depends on the name, so a Redis Cluster spreads semaphores over its masters.
///
/// Processes that have to wait queue at one more lock, the gate. Its holder serves all its callers
/// in one batch, up to the number of permits. A batch takes about four round trips. If several
/// permits are free, a new caller may take all but the last without queueing. If a waiting process
/// dies, the others wait for about two seconds at most, whatever the TTL. With distant nodes, they
/// wait longer.
///
/// All clients should use the same number of permits. If they do not, the largest number applies.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing until you acquire a permit"]
pub struct Semaphore {
    permits: Permits,
    count: usize,
}

impl Semaphore {
    /// Sets how long to wait for permits. Default: the [builder's](crate::RedlockBuilder::timeout),
    /// or no limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.configure_lock(|lock| lock.timeout(timeout))
    }

    /// Changes other settings of the permits, such as their [`ttl`](Lock::ttl) or
    /// [`owner`](Lock::owner).
    pub fn configure_lock(mut self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        self.permits.lock = settings(self.permits.lock);
        self
    }

    /// Acquires a permit, waiting until one is free. Dropping the guard returns it.
    ///
    /// Waiting processes take turns. Tasks of one process get permits in the order in which they
    /// started to wait.
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`]. [`Error::Config`] if the number of permits is invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn acquire(&self) -> impl Future<Output = Result<Guard, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.begin()?;
            let guards = this.acquire_permits(&acquisition, 1).await;
            acquisition.hand_out(guards.map(only))
        }
    }

    /// Acquires a permit if one is free. `None` means that others hold all of them.
    ///
    /// This does not queue, so it can get a permit before a waiting caller.
    ///
    /// # Errors
    ///
    /// Any error from [`Lock::try_acquire`]. [`Error::Config`] if the number of permits is invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            let acquisition = this.begin()?;
            unless_contended(acquisition.hand_out(this.permits.try_acquire(&acquisition).await))
        }
    }

    /// Acquires this many permits. They are collected one by one as they become free, so callers
    /// that want a single permit cannot starve this call.
    ///
    /// Do not call this while you hold a permit of the same semaphore: you could wait for yourself.
    ///
    /// # Errors
    ///
    /// Any error from [`acquire`](Self::acquire). [`Error::Config`] if the semaphore has fewer
    /// permits than requested. No permits are held after an error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub fn acquire_many(
        &self,
        permits: usize,
    ) -> impl Future<Output = Result<Vec<Guard>, Error>> + use<> {
        let this = self.clone();
        async move {
            check(this.count, Part::MAX_PERMITS)?;
            check(permits, this.count)?;
            let acquisition = this.begin()?;
            let guards = match this.acquire_permits(&acquisition, permits).await {
                Ok(guards) => guards,
                Err(error) => return acquisition.hand_out(Err(error)).map(|guard| vec![guard]),
            };
            // Observers see one call for each permit.
            let mut first = Some(acquisition);
            let report = |guard| {
                let acquisition = match first.take() {
                    Some(acquisition) => acquisition,
                    None => this.begin()?,
                };
                acquisition.hand_out(Ok(guard))
            };
            guards.into_iter().map(report).collect()
        }
    }

    fn begin(&self) -> Result<Acquisition, Error> {
        check(self.count, Part::MAX_PERMITS)?;
        Ok(self.permits.begin(Demand::Any(1))?)
    }

    async fn acquire_permits(
        &self,
        acquisition: &Acquisition,
        wanted: usize,
    ) -> Result<Vec<Guard>, Error> {
        if acquisition.has_no_time() {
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

fn check(given: usize, most: usize) -> Result<(), ConfigError> {
    if (1..=most).contains(&given) {
        return Ok(());
    }
    Err(ConfigError::new(format!(
        "{given} permits are not possible, the number must be between 1 and {most}"
    )))
}
