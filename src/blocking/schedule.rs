//! Recurring jobs.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use redlock_core::{Error, RetryOutcome, RunOutcome, ScheduleStatus, Tick, TickOutput};

use super::{Guard, Lock, Redlock, Shutdown, bridge::Bridge};

impl Redlock {
    /// Creates a recurring job that runs on one of the processes that share it.
    ///
    /// See the async [`Redlock::schedule`](crate::Redlock::schedule) for details.
    pub fn schedule(&self, name: impl AsRef<str>, expression: impl AsRef<str>) -> Schedule {
        Schedule {
            inner: self.bridge.redlock.schedule(name, expression),
            bridge: Arc::clone(&self.bridge),
        }
    }
}

/// A recurring job that runs once per tick, however many processes share it.
///
/// See the async [`Schedule`](crate::recipes::Schedule) for details.
#[derive(derive_more::Debug)]
#[debug("{inner:?}")]
#[must_use = "nothing runs until you call `run`"]
pub struct Schedule<G = crate::Guard> {
    inner: redlock_core::Schedule<G>,
    bridge: Arc<Bridge>,
}

impl Schedule {
    /// Gives each attempt a fencing token, which the job gets from `tick.fence()`.
    pub fn fenced(self) -> Schedule<crate::FencedGuard> {
        Schedule {
            inner: self.inner.fenced(),
            bridge: self.bridge,
        }
    }
}

impl<G> Schedule<G> {
    /// Sets the expression's time zone by its IANA name. Defaults to UTC.
    ///
    /// See the async [`Schedule::time_zone`](crate::recipes::Schedule::time_zone) for details.
    pub fn time_zone(mut self, name: impl AsRef<str>) -> Self {
        self.inner = self.inner.time_zone(name);
        self
    }

    /// Sets how late an attempt may start. By default, it may start until the next tick is due.
    ///
    /// See the async [`Schedule::start_within`](crate::recipes::Schedule::start_within) for
    /// details.
    pub fn start_within(mut self, lateness: Duration) -> Self {
        self.inner = self.inner.start_within(lateness);
        self
    }

    /// Sets how many attempts a tick gets across all processes. Defaults to 5.
    ///
    /// See the async [`Schedule::max_attempts`](crate::recipes::Schedule::max_attempts) for
    /// details.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.inner = self.inner.max_attempts(attempts);
        self
    }

    /// Sets how long the nodes keep the schedule's record after its next tick is due.
    ///
    /// See the async [`Schedule::retention`](crate::recipes::Schedule::retention) for details.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.inner = self.inner.retention(retention);
        self
    }

    /// Sets how often the schedule rereads its record between ticks. Defaults to one minute.
    ///
    /// See the async [`Schedule::poll_interval`](crate::recipes::Schedule::poll_interval) for
    /// details.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.inner = self.inner.poll_interval(interval);
        self
    }

    /// Gives up the lock if an attempt runs for longer than this, so that another process can
    /// retry.
    ///
    /// Unlike an async job, the closure keeps running until it calls `tick.check()`.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.inner = self.inner.max_hold(max_hold);
        self
    }

    /// Configures the lock that is held while the job runs.
    pub fn configure_lock(mut self, configure: impl FnOnce(Lock) -> Lock) -> Self {
        self.inner = self
            .inner
            .configure_lock(|lock| configure(Lock::new(lock, &self.bridge)).lock);
        self
    }

    /// Runs the schedule indefinitely, calling `job` on this thread for each attempt that falls to
    /// this process.
    ///
    /// See the async [`Schedule::run`](crate::recipes::Schedule::run) for details.
    ///
    /// Unlike an async job, a closure can't be cancelled when the lock is lost. Call
    /// [`tick.check()`](crate::LockHandle::check) before each step that requires the lock and
    /// propagate the error, because returning `Ok` marks the tick as done even if the lock was
    /// lost.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version, or [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn run<R: TickOutput>(&self, job: impl FnMut(Tick<G>) -> R) -> Result<(), Error> {
        self.run_with_shutdown(&Shutdown::new(), job)
    }

    /// Like [`run`](Self::run), but returns `Ok` once `shutdown` has been requested and no job is
    /// running.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run).
    pub fn run_with_shutdown<R: TickOutput>(
        &self,
        shutdown: &Shutdown,
        mut job: impl FnMut(Tick<G>) -> R,
    ) -> Result<(), Error> {
        let Self { inner, bridge } = self;
        let mut signal = pin!(shutdown.requested());
        let mut scheduler = inner.scheduler(Duration::ZERO)?;
        while let Some((guard, run)) = bridge.block_on(scheduler.next_run(&mut signal))?? {
            let guard = Guard::new(guard, bridge);
            let outcome = catch_unwind(AssertUnwindSafe(|| job(run.tick(&guard)).into_result()));
            let outcome = outcome.map_or(RunOutcome::Panicked, RunOutcome::Returned);
            // A failure is reported to observers.
            let _ = bridge.block_on(scheduler.finish(run, &guard, outcome))?;
        }
        Ok(())
    }

    /// Returns the first tick after the current time, without sending any requests.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the name, the expression or a setting is invalid.
    pub fn next_tick(&self) -> Result<SystemTime, Error> {
        self.inner.next_tick()
    }

    /// Returns the first tick that is later than `time`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async
    /// [`Schedule::next_tick_after`](crate::recipes::Schedule::next_tick_after).
    pub fn next_tick_after(&self, time: SystemTime) -> Result<SystemTime, Error> {
        self.inner.next_tick_after(time)
    }

    /// Reads the schedule's last success and latest attempt, and works out what happens next.
    ///
    /// See the async [`Schedule::status`](crate::recipes::Schedule::status) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version, or [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn status(&self) -> Result<ScheduleStatus, Error> {
        self.bridge.block_on(self.inner.status())?
    }

    /// Gives the latest due tick fresh attempts, unless it has succeeded.
    ///
    /// See the async [`Schedule::retry`](crate::recipes::Schedule::retry) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version, or [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn retry(&self) -> Result<RetryOutcome, Error> {
        self.bridge.block_on(self.inner.retry())?
    }

    /// Gives the latest due tick fresh attempts, **even if it has succeeded**.
    ///
    /// See the async [`Schedule::rerun`](crate::recipes::Schedule::rerun) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version, or [`Error::CannotBlock`] if
    /// [blocking isn't allowed](super#where-blocking-is-not-allowed).
    pub fn rerun(&self) -> Result<RetryOutcome, Error> {
        self.bridge.block_on(self.inner.rerun())?
    }
}

// Deriving this would require `G: Clone`, which guards don't implement.
impl<G> Clone for Schedule<G> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            bridge: Arc::clone(&self.bridge),
        }
    }
}
