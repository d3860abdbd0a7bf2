use std::{mem, sync::Arc, time::Duration};

use redlock_core::{
    Error, Fence, Lease, LockGuard, LossReason, Release, Resource, ResourceSet, Token,
};
use scopeguard::ScopeGuard;
use tokio::time::timeout;

use super::runtime_thread::RuntimeThread;

/// Defines methods that do not block, with the same names as in the async API.
macro_rules! getters {
    ($type:ident like $original:ident, $this:ident => $inner:expr; $($name:ident -> $output:ty),*) => {
        impl $type {
            $(
                #[doc = concat!("Like [`", stringify!($original), "::", stringify!($name), "`](redlock_core::", stringify!($original), "::", stringify!($name), ").")]
                #[must_use = "the method has no other effect"]
                pub fn $name(&self) -> $output {
                    let $this = self;
                    $inner.$name()
                }
            )*
        }
    };
}

/// Defines a guard that wraps one of the async API, with the methods that all guards have.
macro_rules! guard {
    ($(#[$doc:meta])* $guard:ident around $async_guard:ty, released as $release:ty) => {
        $(#[$doc])*
        #[derive(derive_more::Debug)]
        #[debug("{:?}", self.inner.guard)]
        #[must_use = "dropping the guard releases the lock at once"]
        pub struct $guard {
            /// Dropping it releases the lock. Methods that consume the guard take it out first.
            inner: ScopeGuard<GuardInner<$async_guard>, fn(GuardInner<$async_guard>)>,
        }

        impl $guard {
            pub(crate) fn new(guard: $async_guard, thread: &Arc<RuntimeThread>) -> Self {
                let inner = GuardInner { guard, thread: Arc::clone(thread) };
                Self { inner: scopeguard::guard(inner, Self::release_on_drop) }
            }

            /// Waits until the lock is lost, at most for `limit`. Returns the reason, or `None` if
            /// the lock is still held: [`Guard::lost`](crate::Guard::lost).
            ///
            /// # Errors
            ///
            /// A [refusal to wait](super#refusals-to-wait).
            pub fn lost(&self, limit: Duration) -> Result<Option<LossReason>, Error> {
                self.loss().lost(limit)
            }

            /// Runs `body` if the lock is held, and returns its output:
            /// [`Guard::while_held`](crate::Guard::while_held).
            ///
            /// Unlike a future, a closure cannot be stopped when the lock is lost:
            /// [check](Self::check) the guard before each step that needs the lock.
            ///
            /// # Errors
            ///
            /// [`Error::Lost`] if the lock was lost before the body ended.
            pub fn while_held<T>(&self, body: impl FnOnce() -> T) -> Result<T, Error> {
                self.check()?;
                let value = body();
                self.check().map(|()| value)
            }

            /// Returns a handle with which other threads can detect the loss of the lock.
            #[must_use]
            pub fn loss(&self) -> LossSignal {
                LossSignal { signal: self.inner.guard.loss(), thread: Arc::clone(&self.inner.thread) }
            }

            /// Extends the lock to at least `ttl` from now. This never shortens the lock.
            ///
            /// # Errors
            ///
            /// Any error from [`Guard::extend`](crate::Guard::extend), and a [refusal to
            /// wait](super#refusals-to-wait).
            pub fn extend(&mut self, ttl: Duration) -> Result<(), Error> {
                let GuardInner { guard, thread } = &mut *self.inner;
                thread.wait(guard.extend(ttl))?
            }

            #[doc = concat!("Like [`", stringify!($guard), "::release`](redlock_core::", stringify!($guard), "::release).")]
            ///
            /// # Errors
            ///
            /// A [refusal to wait](super#refusals-to-wait). The lock is then released as if the
            /// guard had been dropped.
            pub fn release(self) -> Result<$release, Error> {
                let GuardInner { guard, thread } = ScopeGuard::into_inner(self.inner);
                thread.wait(guard.release())
            }

            fn release_on_drop(GuardInner { guard, thread }: GuardInner<$async_guard>) {
                if thread.is_forked() {
                    return mem::forget(guard);
                }
                match guard.check() {
                    // If this thread must not wait, the guard is dropped, which releases the lock
                    // in the background.
                    Ok(()) => thread.wait_at_most(async move { drop(guard.release().await) }),
                    // A lost lock needs no release.
                    Err(_) => drop(guard),
                }
            }
        }

        getters! { $guard like Guard, guard => guard.inner.guard;
            resource -> &Resource, resources -> &ResourceSet, token -> &Token, owner -> Option<&str>, lease -> Lease,
            is_valid -> bool, remaining -> Duration, margin -> usize, check -> Result<(), Error>
        }
    };
}

struct GuardInner<G> {
    guard: G,
    thread: Arc<RuntimeThread>,
}

guard! {
    /// A held lock: [`Guard`](crate::Guard), for code that is not async.
    ///
    /// Dropping it releases the lock, and waits at most one second for the answer of a majority. On
    /// a thread of an async runtime, it does not wait, and the lock is released in the background.
    /// In a forked process, it releases nothing, because the lock belongs to the parent.
    Guard around redlock_core::Guard, released as Release
}

guard! {
    /// A lock that its owner can acquire again: [`ReentrantGuard`](crate::ReentrantGuard),
    /// for code that is not async. Dropping the last guard of the owner releases the lock, and
    /// waits like a [`Guard`]. For the other guards, `release` returns `None`.
    ReentrantGuard around redlock_core::ReentrantGuard, released as Option<Release>
}

impl Guard {
    /// Turns the guard into a lease, which can be sent to another process:
    /// [`Guard::into_lease`](crate::Guard::into_lease).
    #[must_use = "without the lease, the lock is held until its TTL has passed"]
    pub fn into_lease(self) -> Lease {
        ScopeGuard::into_inner(self.inner).guard.into_lease()
    }
}

getters! { ReentrantGuard like ReentrantGuard, guard => guard.inner.guard; depth -> usize }

/// A held lock with a fencing token. It has all methods of a [`Guard`].
#[must_use = "dropping the guard releases the lock at once"]
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub struct FencedGuard {
    #[deref]
    #[deref_mut]
    guard: Guard,
    fence: Fence,
}

impl FencedGuard {
    /// The fencing token: [`FencedGuard::fence`](crate::FencedGuard::fence).
    #[must_use]
    pub const fn fence(&self) -> Fence {
        self.fence
    }

    /// Releases the lock: [`Guard::release`].
    ///
    /// # Errors
    ///
    /// A [refusal to wait](super#refusals-to-wait). The lock is then released as if the guard had
    /// been dropped.
    pub fn release(self) -> Result<Release, Error> {
        self.guard.release()
    }

    /// Turns the guard into a lease: [`Guard::into_lease`].
    #[must_use = "without the lease, the lock is held until its TTL has passed"]
    pub fn into_lease(self) -> Lease {
        self.guard.into_lease()
    }
}

/// Reports the loss of a lock to other threads: [`LossSignal`](crate::LossSignal), for code
/// that is not async. Created by [`Guard::loss`].
#[derive(Clone, Debug)]
pub struct LossSignal {
    signal: redlock_core::LossSignal,
    thread: Arc<RuntimeThread>,
}

impl LossSignal {
    /// Waits until the lock has ended, at most for `limit`. Returns the reason if it was lost, and
    /// `None` if it is still held, was released, or was turned into a lease.
    ///
    /// # Errors
    ///
    /// A [refusal to wait](super#refusals-to-wait).
    pub fn lost(&self, limit: Duration) -> Result<Option<LossReason>, Error> {
        self.thread
            .wait(async { timeout(limit, self.signal.lost()).await.ok().flatten() })
    }
}

getters! { LossSignal like LossSignal, loss => loss.signal;
    reason -> Option<LossReason>, is_valid -> bool, remaining -> Duration
}

/// The guards that a [`Lock`](super::Lock) can return.
#[expect(unnameable_types, reason = "other crates must not implement it")]
pub trait Blocking: Sized {
    /// The guard of the async API.
    type Held: LockGuard;

    #[doc(hidden)]
    fn from_async(guard: Self::Held, thread: &Arc<RuntimeThread>) -> Self;
    #[doc(hidden)]
    fn check_held(&self) -> Result<(), Error>;
}

impl Blocking for Guard {
    type Held = redlock_core::Guard;

    fn from_async(guard: Self::Held, thread: &Arc<RuntimeThread>) -> Self {
        Self::new(guard, thread)
    }

    fn check_held(&self) -> Result<(), Error> {
        self.check()
    }
}

impl Blocking for FencedGuard {
    type Held = redlock_core::FencedGuard;

    fn from_async(guard: Self::Held, thread: &Arc<RuntimeThread>) -> Self {
        let fence = guard.fence();
        Self {
            guard: Guard::new(guard.into(), thread),
            fence,
        }
    }

    fn check_held(&self) -> Result<(), Error> {
        self.check()
    }
}
