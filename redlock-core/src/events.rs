//! Lock events: [`Observer`], and the types of the events.

mod acquire;
mod hold;
mod observers;
mod warning;

use std::fmt;

use auto_impl::auto_impl;

pub use acquire::{
    AcquireFailed, AcquireFailure, Acquired, AttemptFinished, LongWait, WaitFinished, WaitStarted,
};
pub use hold::{
    ExtendFailed, ExtendSource, Extended, KeyRestored, Lost, NodeFailed, ReleaseFinished, Released,
};
pub(crate) use observers::Observers;
pub use warning::Warning;

/// Receives lock events, for example for logs and metrics.
///
/// There is one method for each kind of event, and each does nothing by default. Only
/// [`waiting_long`](Self::waiting_long) exposes a whole [`Token`](crate::Token), which can release
/// the lock and must be kept secret. All events of a lock have the same
/// [`Fingerprint`](crate::Fingerprint).
///
/// # Pairs
///
/// * Each call that wants a lock, and has valid settings, ends with [`acquired`](Self::acquired) or
///   [`gave_up`](Self::gave_up).
/// * Each lock that was [`acquired`](Self::acquired) or [`adopted`](Self::adopted) ends with [`lost`](Self::lost),
///   [`released`](Self::released) or [`handed_on`](Self::handed_on). So you can count the held locks.
/// * Each [`waiting`](Self::waiting) is followed by one [`waited`](Self::waited).
///
/// If the process exits, the second event of a pair may be missing.
///
/// # Implementing it
///
/// The methods are called on the thread that causes the event, even in a `Drop`, and by several threads at once. They
/// delay the lock, so send slow work to another thread. If an observer panics, the lock and the other observers are not
/// affected.
#[expect(unused_variables, reason = "the default methods ignore their events")]
#[auto_impl(Arc)]
pub trait Observer: fmt::Debug + Send + Sync + 'static {
    /// There is a problem that an operator should fix. Reported once for each node and kind.
    fn warned(&self, warning: &Warning) {}

    /// An attempt to acquire a lock has ended.
    fn attempted(&self, event: &AttemptFinished<'_>) {}

    /// A call has to wait for a lock. Reported once for each call.
    fn waiting(&self, event: &WaitStarted<'_>) {}

    /// A call has been waiting for 30 s. Reported every 30 s, with the holder.
    fn waiting_long(&self, event: &LongWait<'_>) {}

    /// A call has stopped waiting, because it has the lock or gives up.
    fn waited(&self, event: &WaitFinished<'_>) {}

    /// A lock was acquired.
    fn acquired(&self, event: &Acquired<'_>) {}

    /// A call has ended without a lock.
    fn gave_up(&self, event: &AcquireFailed<'_>) {}

    /// The lock of a lease was [adopted](crate::Redlock::adopt), or [extended](crate::Redlock::extend).
    fn adopted(&self, event: &Acquired<'_>) {}

    /// A lock was extended.
    fn extended(&self, event: &Extended<'_>) {}

    /// An extension has failed. The lock is held until its previous expiry.
    fn not_extended(&self, event: &ExtendFailed<'_>) {}

    /// The key of a held lock was restored on a node that had lost it.
    fn healed(&self, event: &KeyRestored<'_>) {}

    /// A lock was lost, and its holder has been notified.
    fn lost(&self, event: &Lost<'_>) {}

    /// A guard was released or dropped. The release is sent next, or when the
    /// [minimum hold time](crate::Lock::hold_at_least) has passed.
    fn released(&self, event: &Released<'_>) {}

    /// A guard was turned into a lease.
    fn handed_on(&self, event: &Released<'_>) {}

    /// The nodes have answered a release. Only reported if the answer is needed: by the caller of `release`, or the
    /// next task of this process.
    fn freed(&self, event: &ReleaseFinished<'_>) {}

    /// A node has failed a request, or has not answered it within the
    /// [node timeout](crate::RedlockBuilder::node_timeout). Reported once for each request.
    fn node_failed(&self, event: &NodeFailed<'_>) {}
}
