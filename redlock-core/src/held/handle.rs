use std::{marker::PhantomData, time::Duration};

use super::guard::{FencedGuard, Guard, LossSignal};
use crate::{
    outcome::Error,
    rules::LockEnd,
    types::{Fence, Lease, LossReason, Resource, ResourceSet, Token},
};

/// A live view of the lock that a closure is running under.
///
/// [`Lock::run`](crate::Lock::run), [`Lock::try_run`](crate::Lock::try_run) and
/// [`Job::run`](crate::Job::run) pass a handle to their closure. Use it to check the lock between
/// synchronous steps, where the closure can't be cancelled, or to read the fencing token. Handles
/// are cheap to clone and can be sent to other tasks and threads.
///
/// The type parameter `G` is the same as the [`Lock`](crate::Lock)'s, so it is [`FencedGuard`]
/// after a call to [`fenced`](crate::Lock::fenced).
///
/// # Examples
///
/// ```
/// # use redlock_core::Error;
/// # fn import_batch(_: u32, _: redlock_core::Fence) {}
/// # #[tokio::main]
/// # async fn main() -> Result<(), Error> {
/// # let redlock = redlock_testkit::redlock(3);
/// redlock.lock("import").fenced().run(async |handle| {
///     for batch in 0..10 {
///         handle.check()?;
///         import_batch(batch, handle.fence());
///     }
///     Ok::<_, Error>(())
/// }).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Threads
///
/// **A handle doesn't keep the lock held.** If `run` is cancelled, it releases the lock even if a
/// thread with a handle is in the middle of a step, and that thread only finds out at its next
/// [`check`](Self::check). For work in `spawn_blocking`, acquire a [`Guard`] and move it into the
/// thread instead.
#[derive(derive_more::Debug)]
#[debug("LockHandle({:?}, {:?}, valid for {:?})", self.resources(), self.token(), loss.remaining())]
pub struct LockHandle<G = Guard> {
    lease: Lease,
    pub(crate) loss: LossSignal,
    guard: PhantomData<fn() -> G>,
}

impl<G> LockHandle<G> {
    /// Creates a handle for a guard, which must have a fencing token if `G` is [`FencedGuard`].
    pub(crate) fn new(guard: &Guard) -> Self {
        Self {
            lease: guard.lease(),
            loss: guard.loss_signal(),
            guard: PhantomData,
        }
    }

    /// Checks that the lock is still held, without contacting the nodes.
    ///
    /// Call this before each step that requires the lock, and propagate the error.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if the lock is no longer held. If it was released because `run`
    /// returned or was cancelled, the reason is [`LossReason::Released`].
    pub fn check(&self) -> Result<(), Error> {
        let reason = match self.loss.state.end_if_due() {
            None => return Ok(()),
            Some(LockEnd::Lost(reason)) => reason,
            Some(LockEnd::Released | LockEnd::Detached) => LossReason::Released,
        };
        Err(Error::lost(self.resources(), reason, None))
    }

    /// Returns `true` if [`check`](Self::check) would succeed.
    ///
    /// In a [scheduled job](crate::Job), use `check()?` instead. A job that just leaves its loop
    /// returns `Ok`, which marks the unfinished work as done.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.check().is_ok()
    }

    /// Returns how long the lock remains valid without another renewal, or zero if it is no longer
    /// held.
    pub fn remaining(&self) -> Duration {
        self.loss.remaining()
    }

    /// Returns a signal that other tasks can use to wait until the lock is lost or released.
    pub fn loss_signal(&self) -> LossSignal {
        self.loss.clone()
    }

    /// Returns the locked resource, or the first in alphabetical order if the lock covers
    /// [multiple resources](Self::resources).
    pub const fn resource(&self) -> &Resource {
        self.lease.resource()
    }

    /// Returns all resources covered by this lock.
    pub const fn resources(&self) -> &ResourceSet {
        self.lease.resources()
    }

    /// Returns the token that proves ownership of the lock.
    ///
    /// Keep it secret, because any client that knows the token can release the lock.
    pub const fn token(&self) -> &Token {
        self.lease.token()
    }
}

impl LockHandle<FencedGuard> {
    /// Returns the fencing token, which is greater than that of every previous holder.
    ///
    /// Send it with every write, and have your storage reject any token lower than the highest it
    /// has seen.
    pub const fn fence(&self) -> Fence {
        let fence = self.lease.fence();
        fence.expect("an attempt with fencing succeeds only with a confirmed fence")
    }
}

impl LockHandle {
    /// Returns the fencing token, or `None` if the lock was acquired without fencing.
    ///
    /// This is for locks whose type doesn't say that they are fenced, such as a scheduled job's.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), redlock_core::Error> {
    /// # let redlock = redlock_testkit::redlock(3);
    /// redlock
    ///     .once_per_tick("billing", std::time::Duration::from_secs(3600))
    ///     .configure_lock(|lock| lock.fenced().into())
    ///     .run(async |handle| assert!(handle.fence().is_some()))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub const fn fence(&self) -> Option<Fence> {
        self.lease.fence()
    }
}

// Deriving this would require `G: Clone`, which guards don't implement.
impl<G> Clone for LockHandle<G> {
    fn clone(&self) -> Self {
        Self {
            lease: self.lease.clone(),
            loss: self.loss.clone(),
            guard: PhantomData,
        }
    }
}

/// The lock as it was when the closure started, which lets a PostgreSQL transaction verify it.
impl<G> AsRef<Lease> for LockHandle<G> {
    fn as_ref(&self) -> &Lease {
        &self.lease
    }
}
