//! The argument and the return type of a schedule's job.

use std::{fmt, time::SystemTime};

use super::{calendar::format_tick, record::RunAttempt};
use crate::{
    client::Sealed,
    held::{Guard, LockHandle},
    types::Lease,
};

/// One scheduled time of a [`Schedule`](super::Schedule), passed to its job.
///
/// A tick dereferences to the [`LockHandle`] of the job's lock, which provides
/// [`check`](LockHandle::check) and the fencing token. It displays as its scheduled time in UTC,
/// such as `2027-01-09T01:00:00Z`. That is the same on every host and in every attempt, so it makes
/// a good idempotency key.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Tick({self}, {handle:?})")]
pub struct Tick<G = Guard> {
    scheduled_at: SystemTime,
    date: String,
    attempt: u32,
    #[deref]
    handle: LockHandle<G>,
}

impl<G> Tick<G> {
    pub(super) const fn new(attempt: RunAttempt, date: String, handle: LockHandle<G>) -> Self {
        Self {
            scheduled_at: attempt.tick,
            date,
            attempt: attempt.number,
            handle,
        }
    }

    /// Returns the time that this run was scheduled for.
    ///
    /// Use this rather than the current time to decide what to process, because a retry or a
    /// catch-up can start much later.
    pub const fn scheduled_at(&self) -> SystemTime {
        self.scheduled_at
    }

    /// Returns the date of the scheduled time in the schedule's
    /// [time zone](super::Schedule::time_zone), such as `2027-02-01`.
    ///
    /// The date in UTC can differ: at midnight on February 1 in Berlin, it's still January 31 in
    /// UTC.
    pub fn date(&self) -> &str {
        &self.date
    }

    /// Returns the number of this attempt across all processes, starting at 1.
    ///
    /// The count starts over after [`retry`](super::Schedule::retry) or
    /// [`rerun`](super::Schedule::rerun), so 1 doesn't prove that the job has never run for this
    /// tick.
    pub const fn attempt(&self) -> u32 {
        self.attempt
    }
}

impl<G> fmt::Display for Tick<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format_tick(self.scheduled_at))
    }
}

// Deriving this would require `G: Clone`, which guards don't implement.
impl<G> Clone for Tick<G> {
    fn clone(&self) -> Self {
        Self {
            date: self.date.clone(),
            handle: self.handle.clone(),
            ..*self
        }
    }
}

/// The job's lock as it was when the job started, which lets a PostgreSQL transaction verify it.
impl<G> AsRef<Lease> for Tick<G> {
    fn as_ref(&self) -> &Lease {
        self.handle.as_ref()
    }
}

/// The types that a [`Schedule`](super::Schedule)'s job can return: `()`, or `Result<(), E>` for
/// any error that implements `Display`.
// Other `Ok` types are excluded, because a nested `Result` from a timeout or a spawned task would
// count as a success.
#[diagnostic::on_unimplemented(
    message = "a schedule's job must return `()` or `Result<(), E>`, not `{Self}`",
    label = "this job returns `{Self}`",
    note = "use `?` on each `Result`, and end the closure with `anyhow::Ok(())` or `Ok::<_, YourError>(())`",
    note = "the error type must implement `Display`"
)]
pub trait TickOutput: Sealed {
    #[doc(hidden)]
    fn into_result(self) -> Result<(), String>;
}

impl TickOutput for () {
    fn into_result(self) -> Result<(), String> {
        Ok(())
    }
}

impl<E: fmt::Display> TickOutput for Result<(), E> {
    fn into_result(self) -> Result<(), String> {
        // The alternate form includes the causes of an `anyhow::Error`.
        self.map_err(|error| format!("{error:#}"))
    }
}
