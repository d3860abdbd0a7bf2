use std::{fmt, time::Duration};

use crate::{ConfigError, Error, Guard, Lock, Redlock, Renewal, Resource};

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
        let name = name.as_ref();
        let permit = self.lock_any(slots(name, permits));
        Semaphore { permit, gate: self.lock(part(name, GATE)), permits }
    }
}

/// Limits how many clients do something at the same time. Created by [`Redlock::semaphore`].
///
/// A permit is an ordinary lock with its own [`Guard`]. It renews itself, and it can be lost. The locks of the semaphore
/// `render` are called `render#0`, `render#1` and so on.
///
/// All clients should use the same number of permits. If they do not, the largest number applies.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing until you acquire a permit"]
pub struct Semaphore {
    /// The lock that acquires any one free permit.
    permit: Lock,
    /// Held during `acquire_many`, so that two clients cannot deadlock with some permits each.
    gate: Lock,
    permits: usize,
}

impl Semaphore {
    /// Sets how long to wait for permits. Default: the [builder's](crate::RedlockBuilder::timeout), or no limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.locked(|lock| lock.timeout(timeout))
    }

    /// Changes other settings of the permits, such as their [`ttl`](Lock::ttl) or [`owner`](Lock::owner).
    pub fn locked(self, settings: impl Fn(Lock) -> Lock) -> Self {
        Self { permit: settings(self.permit), gate: settings(self.gate), ..self }
    }

    /// Acquires a permit, waiting until one is free. Dropping the guard returns it.
    ///
    /// Tasks of one process get permits in the order in which they started to wait.
    ///
    /// # Errors
    ///
    /// Any error from awaiting a [`Lock`]. [`Error::Config`] if the number of permits is invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub async fn acquire(&self) -> Result<Guard, Error> {
        self.permit.clone().await
    }

    /// Acquires a permit if one is free. `None` means that others hold all of them.
    ///
    /// # Errors
    ///
    /// Any error from [`Lock::try_acquire`]. [`Error::Config`] if the number of permits is invalid.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        self.permit.try_acquire().await
    }

    /// Acquires this many permits. They are collected one by one as they become free, so callers
    /// that want a single permit cannot starve this call.
    ///
    /// Do not call this while you hold a permit of the same semaphore: you could wait for yourself.
    ///
    /// # Errors
    ///
    /// Any error from [`acquire`](Self::acquire). [`Error::Config`] if the semaphore has fewer
    /// permits than requested. [`Error::Lost`] if an outage interrupted the call. No permits are
    /// held after an error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, whatever it has acquired is released in the background.
    pub async fn acquire_many(&self, permits: usize) -> Result<Vec<Guard>, Error> {
        check(self.permits, MOST_PERMITS)?;
        check(permits, self.permits)?;
        let started = self.gate.runtime().now();
        patient(&self.gate)
            .run(async |_| {
                let mut guards = Vec::new();
                while guards.len() < permits {
                    guards.push(self.permit.clone().timeout_since(started).await?);
                    // Start over if a permit was lost during the wait. Replacing only that one could
                    // go on forever, if the permits reach their maximum hold time one after the other.
                    if !guards.iter().all(Guard::is_valid) {
                        guards.clear();
                    }
                }
                Ok(guards)
            })
            .await
    }
}

/// The resources of the permits.
pub(super) fn slots(name: &str, permits: usize) -> Result<Vec<Resource>, ConfigError> {
    check(permits, MOST_PERMITS)?;
    (0..permits).map(|slot| Resource::new(part(name, slot))).collect()
}

/// The name of one of a semaphore's locks. An empty name stays empty, so that the lock rejects it.
pub(super) fn part(name: &str, part: impl fmt::Display) -> String {
    if name.is_empty() { String::new() } else { format!("{name}#{part}") }
}

fn check(given: usize, most: usize) -> Result<(), ConfigError> {
    if (1..=most).contains(&given) {
        return Ok(());
    }
    let message = "permits are not possible, the number must be between 1 and";
    Err(ConfigError::new(format!("{given} {message} {most}")))
}

/// Returns the gate with renewal on and no maximum hold time, so that it outlasts any wait for
/// permits.
pub(super) fn patient(gate: &Lock) -> Lock {
    gate.clone().renewal(Renewal::default()).max_hold(Duration::MAX)
}

/// The name suffix of the lock that a client holds while it acquires several permits.
pub(super) const GATE: &str = "gate";

/// The maximum number of permits. It is small because finding a free one may mean inspecting them
/// all.
const MOST_PERMITS: usize = 64;
