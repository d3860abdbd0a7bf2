//! Deliberate bugs that the tests must detect.
//!
//! A test that has never failed may be unable to fail. So each rule that makes the lock safe can be
//! broken by a [`Mutant`], and the model checker or the simulation must report the damage. Many
//! mutants are real bugs of other Redlock clients.
//!
//! Without the feature `mutants`, [`is_on`] is the constant `false`, and no mutant is compiled in.

use std::sync::atomic::{AtomicU8, Ordering};

macro_rules! mutants {
    ($($(#[$about_group:meta])* $group:ident { $($(#[$about:meta])* $mutant:ident,)* })*) => {
        /// A deliberate bug that a test can switch on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        #[cfg_attr(
            not(feature = "mutants"),
            allow(dead_code, unreachable_pub, reason = "exported with the feature")
        )]
        pub enum Mutant {
            $($($(#[$about])* $mutant,)*)*
        }

        #[cfg(feature = "mutants")]
        impl Mutant {
            /// All mutants.
            pub const ALL: &[Self] = &[$($(Self::$mutant,)*)*];

            $($(#[$about_group])* pub const $group: &[Self] = &[$(Self::$mutant,)*];)*
        }
    };
}

mutants! {
    /// Mutants that both the model checker and the simulation must detect.
    RULES {
        /// Validity is counted from the first response, not from before the first request.
        ValidityFromFirstReply,
        /// A lock is granted although its validity ended before a majority had answered.
        LateGrant,
        /// The validity is the whole TTL, without a margin for clock drift.
        DriftIgnored,
        /// Half of the nodes are enough for a lock.
        HalfIsQuorum,
        /// After a failed attempt, only nodes that granted the lock are released, not those that
        /// may have.
        OnlyGrantedNodesReleased,
        /// A failed request to release a key is not repeated.
        FailedReleaseNotRetried,
        /// A failed extension releases the lock, which stays valid.
        FailedExtensionReleases,
        /// An extension succeeds after the old validity has ended.
        LateExtension,
        /// An extension with a shorter TTL shortens the validity.
        ExtensionShortens,
        /// A lock stays valid although a majority of the nodes is known to have lost its key.
        LostQuorumIgnored,
        /// A lock stays valid while it is being released.
        ValidWhileReleasing,
        /// A node that grants a lock after its end keeps the key.
        LateGrantNotReleased,
        /// A node that grants a lock after its end makes it valid again.
        LateGrantRevivesLock,
        /// The validity includes the grace.
        GraceTrusted,
        /// A lock can be extended beyond its maximum hold time.
        MaxHoldIgnored,
        /// A node without the key counts as one that has extended it.
        MissingKeyCountsAsExtended,
        /// A restored key is not released.
        RestoredKeyForgotten,
        /// The loss of an expired lock is never reported.
        LossNeverReported,
        /// An expired lock can be extended.
        ExtendedAfterEnd,
        /// The highest fence counter becomes the fence without being confirmed by a majority.
        FenceNotConfirmed,
        /// A node confirms a fence although its counter is higher.
        FenceConfirmedByHigherCounter,
        /// All attempts of a client have the same token.
        TokenReused,
    }
    /// Mutants that the model checker cannot detect: they are in the driver, or only delay waiters.
    DRIVER {
        /// The loss of a lock is reported too late.
        LossReportedLate,
        /// A loss that the nodes reported is not passed on to the holder.
        LossSignalWithheld,
        /// The keys of a lost lock are deleted before the grace is over.
        GraceCutShort,
        /// A lock is renewed only once.
        RenewedOnce,
        /// A renewal is repeated while it is still running.
        RenewalsOverlap,
        /// A lock is still renewed after its guard has been dropped.
        RenewedAfterGuardDropped,
        /// A lock is reported as lost at its old end, although it was extended.
        LossReportedEarly,
        /// Detaching a lock from its guard is reported as a loss.
        DetachReportedAsLoss,
        /// The keys of a released lock are deleted before its minimum hold time is over.
        MinHoldIgnored,
        /// An extension has the node timeout of the lock's TTL, not of its own.
        ExtensionTimesOutEarly,
        /// After the machine was suspended, locks are not checked until their timers fire.
        SuspendedClockNotRechecked,
        /// A subscribed waiter sets no timer, although notifications can be lost.
        WaitsOnlyForNotifications,
        /// A waiter does not try again after it has subscribed again, although it may have missed a
        /// notification.
        ResubscribeWithoutAttempt,
        /// A waiter subscribes after its last attempt, and misses a release in between.
        SubscribesAfterLastAttempt,
        /// The clean-up after a failed attempt notifies waiters, although the lock has a holder.
        CleanupNotifiesWaiters,
        /// The clean-up after a cancelled attempt does not notify waiters that have seen its keys.
        CleanupNeverNotifies,
        /// A new ticket does not follow those in the queue.
        TicketJumpsQueue,
        /// A process that stops waiting leaves its ticket on the nodes.
        TicketLeftBehind,
        /// The next task does not inherit the attempt of a task that gives up.
        AttemptNotInherited,
        /// A timeout of the caller is reported as a timeout of the nodes.
        TimeoutBlamesNodes,
        /// A waiter that is cancelled when its turn comes blocks the queue.
        QueuePermitLeaked,
        /// A notification that arrives during an attempt is ignored.
        NotificationDuringAttemptDropped,
        /// A cancelled attempt is not released.
        CancelledAttemptNotReleased,
        /// The lock of a dropped guard is not released.
        DroppedGuardNotReleased,
        /// The nodes of a failed attempt are released before they have answered.
        ReleaseOvertakes,
    }
    /// Mutants of the nodes. Only the nodes of the model checker have them.
    NODE {
        /// A release deletes the key of another holder.
        UnconditionalDelete,
        /// An extension with a shorter TTL shortens the life of the key.
        KeyShortened,
        /// A node raises its fence counter for a client that does not hold the lock.
        FenceRaisedForNonHolder,
        /// A node loses its fence counter.
        FenceCounterLost,
        /// A claim of a reservation does not raise the fence counter, as if the token had the lock
        /// already.
        ClaimKeepsFenceCounter,
        /// A claim of a reservation keeps the reservation's short expiry.
        ClaimKeepsExpiry,
    }
}

impl Mutant {
    /// Switches on this mutant and no other, or none at all, for the whole process.
    #[cfg(feature = "mutants")]
    pub fn switch_on(mutant: Option<Self>) {
        ACTIVE.store(mutant.map_or(NONE, |mutant| mutant as u8), Ordering::SeqCst);
    }

    /// Whether this mutant is switched on: never, without the feature `mutants`.
    #[inline]
    pub(crate) fn is_on(self) -> bool {
        cfg!(feature = "mutants") && ACTIVE.load(Ordering::Relaxed) == self as u8
    }
}

/// The active mutant. It is global because the model checker has several threads.
static ACTIVE: AtomicU8 = AtomicU8::new(NONE);

const NONE: u8 = u8::MAX;
