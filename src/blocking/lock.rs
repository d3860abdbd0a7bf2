use std::{sync::Arc, time::Duration};

use redlock_core::{Error, IntoName, Owner, Renewal, Retry, RunOutput, Token};

use super::{FencedGuard, Guard, ReentrantGuard, guard::Blocking, runtime_thread::RuntimeThread};

/// A lock with its own settings. Created by [`Redlock::options`](super::Redlock::options).
///
/// ```
/// use std::time::Duration;
///
/// # fn example(redlock: redlocks::blocking::Redlock) -> Result<(), redlocks::Error> {
/// let guard = redlock.options("job").timeout(Duration::from_secs(5)).lock()?;
/// # Ok(())
/// # }
/// ```
///
/// The settings are those of the async [`Lock`](crate::Lock).
#[derive(derive_more::Debug)]
#[debug("{lock:?}")]
#[must_use = "this only has settings: call `lock` or `try_lock`"]
pub struct Lock<G: Blocking = Guard> {
    pub(crate) lock: redlock_core::Lock<G::Held>,
    pub(crate) thread: Arc<RuntimeThread>,
}

settings! { [<G: Blocking>] Lock [<G>] around lock:
    timeout: Duration, ttl: Duration, renewal: Renewal, max_hold: Duration, hold_at_least: Duration,
    retry: Retry, owner: impl IntoName<Owner>
}

impl<G: Blocking> Lock<G> {
    /// Like [`Lock::without_queue`](crate::Lock::without_queue).
    pub fn without_queue(self) -> Self {
        Self {
            lock: self.lock.without_queue(),
            thread: self.thread,
        }
    }
}

impl Lock {
    pub(crate) fn new(lock: redlock_core::Lock, thread: &Arc<RuntimeThread>) -> Self {
        Self {
            lock,
            thread: Arc::clone(thread),
        }
    }

    /// Adds a fencing token: [`Lock::fenced`](crate::Lock::fenced).
    pub fn fenced(self) -> Lock<FencedGuard> {
        Lock {
            lock: self.lock.fenced(),
            thread: self.thread,
        }
    }
}

impl<G: Blocking> Lock<G> {
    /// Creates an owner that can acquire this lock again while it holds it:
    /// [`Lock::reentrant`](crate::Lock::reentrant).
    #[must_use]
    pub fn reentrant(&self) -> Reentrant {
        Reentrant {
            lock: self.lock.reentrant(),
            thread: Arc::clone(&self.thread),
        }
    }

    /// Acquires the lock, waiting no longer than the [timeout](Self::timeout).
    ///
    /// # Errors
    ///
    /// Any error from awaiting the async [`Lock`](crate::Lock), and a [refusal to
    /// wait](super#refusals-to-wait).
    pub fn lock(&self) -> Result<G, Error> {
        let guard = self.thread.wait(self.lock.clone().into_future())??;
        Ok(G::from_async(guard, &self.thread))
    }

    /// Acquires the lock if it is free. `None` means that another client holds it:
    /// [`Lock::try_acquire`](crate::Lock::try_acquire).
    ///
    /// # Errors
    ///
    /// Any error from the async call, and a [refusal to wait](super#refusals-to-wait).
    pub fn try_lock(&self) -> Result<Option<G>, Error> {
        let guard = self.thread.wait(self.lock.try_acquire())??;
        Ok(guard.map(|guard| G::from_async(guard, &self.thread)))
    }

    /// Acquires the lock if it is free, using a token that you choose:
    /// [`Lock::try_acquire_as`](crate::Lock::try_acquire_as).
    ///
    /// # Errors
    ///
    /// Any error from the async call, and a [refusal to wait](super#refusals-to-wait).
    pub fn try_lock_as(&self, token: Token) -> Result<Option<G>, Error> {
        let guard = self.thread.wait(self.lock.try_acquire_as(token))??;
        Ok(guard.map(|guard| G::from_async(guard, &self.thread)))
    }

    /// Waits for the lock, runs `body`, and releases the lock, even if the body fails or panics.
    ///
    /// The body returns `()` or a `Result` whose error can be made from an [`Error`]. Unlike an
    /// async body, a closure cannot be stopped when the lock is lost: [check](Guard::check) the
    /// guard before each step that needs the lock.
    ///
    /// # Errors
    ///
    /// Any error from [`lock`](Self::lock), in which case the body did not run; [`Error::Lost`] if
    /// the lock was lost before the body ended; or the error that the body returned.
    ///
    /// # Panics
    ///
    /// If the body panics. The lock is still released.
    pub fn run<R, T, E>(&self, body: impl FnOnce(&G) -> R) -> Result<T, E>
    where
        R: RunOutput<T, E>,
        E: From<Error>,
    {
        run_under(self.lock()?, body)?.into_result()
    }

    /// [Runs](Self::run) `body` under the lock, but only if the lock is free. `None` means that
    /// another client holds it, and the body did not run.
    ///
    /// # Errors
    ///
    /// The same as for [`try_lock`](Self::try_lock) and [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// If the body panics. The lock is still released.
    pub fn try_run<R, T, E>(&self, body: impl FnOnce(&G) -> R) -> Result<Option<T>, E>
    where
        R: RunOutput<T, E>,
        E: From<Error>,
    {
        self.try_lock()?
            .map(|guard| run_under(guard, body)?.into_result())
            .transpose()
    }
}

/// Runs `body`, and releases the lock. Fails if the lock was lost meanwhile.
fn run_under<G: Blocking, R>(guard: G, body: impl FnOnce(&G) -> R) -> Result<R, Error> {
    let value = body(&guard);
    guard.check_held()?;
    Ok(value)
}

impl<G: Blocking> Clone for Lock<G> {
    fn clone(&self) -> Self {
        Self {
            lock: self.lock.clone(),
            thread: Arc::clone(&self.thread),
        }
    }
}

/// An owner that can acquire its lock again while it holds it:
/// [`Reentrant`](crate::Reentrant).
///
/// Threads that share it, or use clones of it, are one owner.
#[derive(Clone, Debug)]
pub struct Reentrant {
    lock: redlock_core::Reentrant,
    thread: Arc<RuntimeThread>,
}

impl Reentrant {
    /// Waits for the lock, unless this owner holds it already:
    /// [`Reentrant::lock`](crate::Reentrant::lock).
    ///
    /// # Errors
    ///
    /// Any error from the async call, and a [refusal to wait](super#refusals-to-wait).
    pub fn lock(&self) -> Result<ReentrantGuard, Error> {
        let guard = self.thread.wait(self.lock.lock())??;
        Ok(ReentrantGuard::new(guard, &self.thread))
    }

    /// Acquires the lock if it is free or held by this owner:
    /// [`Reentrant::try_lock`](crate::Reentrant::try_lock).
    ///
    /// # Errors
    ///
    /// Any error from the async call, and a [refusal to wait](super#refusals-to-wait).
    pub fn try_lock(&self) -> Result<Option<ReentrantGuard>, Error> {
        let guard = self.thread.wait(self.lock.try_lock())??;
        Ok(guard.map(|guard| ReentrantGuard::new(guard, &self.thread)))
    }
}
