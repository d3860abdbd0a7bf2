//! Recurring jobs. Each tick is a [`once`](Redlock::once) job, and a [`record`] on the nodes says
//! which ticks are still owed and how often they have been attempted.

mod calendar;
mod context;
mod expression;
mod planner;
mod record;
mod scheduler;
mod status;
mod store;
mod stored;
mod tick;

use std::{
    future::pending,
    marker::PhantomData,
    panic::AssertUnwindSafe,
    time::{Duration, SystemTime},
};

use futures::{FutureExt, select_biased};

pub use self::{
    calendar::format_tick,
    planner::Skip,
    record::{RunAttempt, RunSuccess, ScheduleRecord},
    scheduler::{Run, RunOutcome, Scheduler, Skipped},
    status::{ScheduleState, ScheduleStatus},
    stored::{ResetScope, RetryOutcome, StoredSchedule},
    tick::{Tick, TickOutput},
};
use self::{context::Context, planner::Limits, scheduler::log_exit, status::Observation};
use crate::{
    client::{Lock, Redlock},
    held::{FencedGuard, Guard},
    outcome::Error,
    rules::{Renewal, Retry},
    runtime::unconstrained,
    types::ConfigError,
};

impl Redlock {
    /// Creates a [`Schedule`], which runs a recurring job on one of the processes that share it.
    ///
    /// `expression` is a cron expression with five fields, or six with the second first. `@hourly`,
    /// `@daily`, `@weekly`, `@monthly` and `@yearly` work too. Times are in UTC unless you set a
    /// [time zone](Schedule::time_zone).
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlock_core::{Error, Redlock};
    /// # async fn bill(_: std::time::SystemTime) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(redlock: Redlock, signal: impl Future) -> Result<(), Error> {
    /// redlock
    ///     .schedule("billing", "0 2 * * *")
    ///     .time_zone("Europe/Berlin")
    ///     .run_with_shutdown(signal, async |tick| bill(tick.scheduled_at()).await)
    ///     .await
    /// # }
    /// ```
    pub fn schedule(&self, name: impl AsRef<str>, expression: impl AsRef<str>) -> Schedule {
        // The builder's limits are meant for requests, and would cut a long job short.
        let mut lock = self.lock(name.as_ref()).max_hold(Duration::MAX);
        lock.timeout = None;
        Schedule {
            lock: lock.renewal(Renewal::default()).retry(Retry::default()),
            expression: expression.as_ref().to_owned(),
            time_zone: "UTC".to_owned(),
            limits: Limits {
                max_attempts: 5,
                start_within: Duration::MAX,
            },
            retention: DEFAULT_RETENTION,
            poll_interval: DEFAULT_POLL_INTERVAL,
            guard: PhantomData,
        }
    }
}

/// A recurring job that runs once per scheduled time, or *tick*, however many processes share it.
/// Created by [`Redlock::schedule`].
///
/// Every process runs the same schedule, and they coordinate through the job's lock and a small
/// record on the nodes:
///
/// * **Runs don't overlap**, and the next tick doesn't interrupt a run.
/// * **A late tick still runs**, for example after a deploy or an outage, until the next one is due.
///   Older ticks are logged as missed.
/// * **A tick gets five attempts** across all processes, however they end: with an error, a panic, a
///   lost lock or a crash.
/// * **A new or changed schedule starts with its next tick.**
///
/// An attempt that was interrupted starts over, so the job should be idempotent.
///
/// Any process with the same settings can read the schedule's [`status`](Self::status) and
/// [`retry`](Self::retry) its latest tick, whether or not it runs the schedule.
///
/// The type parameter `G` is [`FencedGuard`] after a call to [`fenced`](Self::fenced).
#[derive(derive_more::Debug)]
#[must_use = "nothing runs until you call `run`"]
pub struct Schedule<G = Guard> {
    lock: Lock,
    expression: String,
    time_zone: String,
    limits: Limits,
    retention: Duration,
    poll_interval: Duration,
    #[debug(skip)]
    guard: PhantomData<fn() -> G>,
}

impl Schedule {
    /// Gives each attempt a [fencing token](Lock::fenced), which the job gets from
    /// [`tick.fence()`](crate::LockHandle::fence).
    pub fn fenced(self) -> Schedule<FencedGuard> {
        Schedule {
            lock: self.lock.fenced().into(),
            expression: self.expression,
            time_zone: self.time_zone,
            limits: self.limits,
            retention: self.retention,
            poll_interval: self.poll_interval,
            guard: PhantomData,
        }
    }
}

impl<G> Schedule<G> {
    /// Sets the expression's time zone by its IANA name, such as `Europe/Berlin`. Defaults to UTC,
    /// whatever the host's zone is.
    ///
    /// A job at a fixed time of day runs once when the clocks change. If its time is skipped, it
    /// runs right after the change, and if its time is repeated, it only runs the first time.
    pub fn time_zone(mut self, name: impl AsRef<str>) -> Self {
        name.as_ref().clone_into(&mut self.time_zone);
        self
    }

    /// Sets how late an attempt may start, measured from its tick. By default, it may start until
    /// the next tick is due.
    ///
    /// Use this for a job that must not run at another time of day. It has to be at least a second.
    pub const fn start_within(mut self, lateness: Duration) -> Self {
        self.limits.start_within = lateness;
        self
    }

    /// Sets how many attempts a tick gets across all processes. Defaults to 5, and 1 means that a
    /// tick starts at most once.
    ///
    /// Retries start 1/256, 1/64, 1/16 and then 1/4 of the tick's
    /// [allowed lateness](Self::start_within) after the previous attempt started, counting at most
    /// a day. For an hourly job, that is after 14 seconds, 56 seconds, 4 minutes and 15 minutes.
    pub const fn max_attempts(mut self, attempts: u32) -> Self {
        self.limits.max_attempts = attempts;
        self
    }

    /// Cancels an attempt that runs for longer than this, which counts as a failure. By default, a
    /// hung job blocks all later ticks until its process exits.
    ///
    /// The [builder's limit](crate::RedlockBuilder::max_hold) doesn't apply to schedules.
    pub fn max_hold(self, max_hold: Duration) -> Self {
        self.configure_lock(|lock| lock.max_hold(max_hold))
    }

    /// Sets how long the nodes keep the schedule's record after its next tick is due. Defaults to
    /// seven days, and has to be at least a second.
    ///
    /// If no process runs the schedule for that long, the next one treats it as new.
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Sets how often the schedule rereads its record between ticks, which takes one request per
    /// node. Defaults to one minute, and has to be at least a second.
    ///
    /// Rereading lets a process notice that a tick was given fresh attempts, and restore a record
    /// that the nodes have lost. Raise the interval for a server that bills by the request or
    /// suspends when idle. With [`Duration::MAX`], the schedule sends nothing between ticks.
    pub const fn poll_interval(mut self, interval: Duration) -> Self {
        self.poll_interval = interval;
        self
    }

    /// Configures the lock that is held while the job runs, for example its [`ttl`](Lock::ttl) or
    /// [`owner`](Lock::owner).
    ///
    /// The TTL has the same default as a [`Job`](crate::Job)'s, which is usually one minute.
    /// Schedules don't inherit the builder's timeout, retry policy, renewal or maximum hold time.
    pub fn configure_lock(mut self, configure: impl FnOnce(Lock) -> Lock) -> Self {
        let is_fenced = self.lock.settings.fencing;
        self.lock = configure(self.lock);
        // `G` promises a token even if the closure returns a different lock.
        self.lock.settings.fencing |= is_fenced;
        self
    }

    /// Runs the schedule indefinitely, calling `job` for each attempt that falls to this process.
    ///
    /// The job returns `()` or a `Result<(), E>`. Its errors and panics are logged, and the tick is
    /// [retried](Self::max_attempts). The schedule also outlasts any outage.
    ///
    /// As with [`Lock::run`], the job is cancelled the next time it yields after losing the lock,
    /// but any tasks or threads that it started keep running. Call
    /// [`tick.check()?`](crate::LockHandle::check) between synchronous steps.
    ///
    /// Each attempt runs a fresh clone of the closure, so changes to captured values don't carry
    /// over: a counter that was moved into it reads 0 every time. Capture shared state, and values
    /// that aren't `Clone`, by reference or in an `Arc`.
    ///
    /// # Errors
    ///
    /// Only fails at startup, if the expression or a setting is invalid, or if the record can't be
    /// used for a reason that retrying won't fix, such as a wrong password. The error is also
    /// logged as a warning.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels a running job, which uses up one of the tick's attempts. To let
    /// the job finish, use [`run_with_shutdown`](Self::run_with_shutdown).
    pub fn run<F, R>(&self, job: F) -> impl Future<Output = Result<(), Error>> + use<G, F, R>
    where
        F: AsyncFnOnce(Tick<G>) -> R + Clone,
        R: TickOutput,
    {
        self.run_with_shutdown(pending::<()>(), job)
    }

    /// Like [`run`](Self::run), but returns `Ok` once `signal` has completed and no job is running.
    ///
    /// The signal can be any future, and its output is ignored. It's polled while a job runs too,
    /// so it can ask the job to stop early, but it doesn't interrupt an attempt.
    ///
    /// An outage can delay the shutdown. The call keeps trying to record an attempt for up to the
    /// lock's TTL, and to [mark a success as done](crate::Mark::set) for up to the time between two
    /// ticks. Call [`Redlock::flush`] before `main` returns.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// As with [`run`](Self::run), dropping the future cancels a running job.
    pub fn run_with_shutdown<S, F, R>(
        &self,
        signal: S,
        job: F,
    ) -> impl Future<Output = Result<(), Error>> + use<G, S, F, R>
    where
        S: Future,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if the job holds a
        // reference.
        F: AsyncFnOnce(Tick<G>) -> R + Clone,
        R: TickOutput,
    {
        let this = self.clone();
        // Box the signal and the closure, so that large ones aren't copied around on the stack.
        let signal = Box::pin(unconstrained(signal)).map(drop).shared();
        let job = Box::new(job);
        async move {
            let mut scheduler = this.scheduler(Duration::ZERO)?;
            let mut stop = signal.clone();
            let runs = async {
                while let Some((guard, run)) = Box::pin(scheduler.next_run(&mut stop)).await? {
                    let outcome = run_job(&guard, run.tick(&guard), job.clone()).await;
                    // A failure is reported to observers.
                    let _ = Box::pin(scheduler.finish(run, &guard, outcome)).await;
                    if guard.is_valid() {
                        guard.release().await;
                    }
                }
                Ok(())
            };
            // The signal may have work of its own, such as cancelling a token that the job watches.
            select_biased! {
                never = signal.then(|()| pending()) => never,
                result = runs.fuse() => result,
            }
        }
    }

    /// Returns the first tick after the current time.
    ///
    /// This sends no requests, so you can also use it to validate an expression and a time zone.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the name, the expression or a setting is invalid.
    pub fn next_tick(&self) -> Result<SystemTime, Error> {
        self.next_tick_after(self.lock.runtime().wall_clock())
    }

    /// Returns the first tick that is later than `time`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`next_tick`](Self::next_tick), or [`Error::Config`] if `time` is
    /// thousands of years away.
    pub fn next_tick_after(&self, time: SystemTime) -> Result<SystemTime, Error> {
        let tick = Context::new(self)?.calendar.ticks_after(time).next();
        let message = "the time is outside the years that a schedule supports: check its unit";
        tick.ok_or_else(|| ConfigError::new(message).into())
    }

    /// Reads the schedule's last success and latest attempt, and works out what happens next.
    ///
    /// This takes no lock, writes nothing, and works whether or not any process runs the schedule.
    /// The result depends on the expression, the zone and the limits, so use the same settings as
    /// the processes that do.
    ///
    /// # Errors
    ///
    /// * [`Error::Config`] if a setting is invalid, or the record has an unknown format.
    /// * A [transient](Error::is_transient) error if there is no quorum.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future has no side effects.
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlock_core::{Error, Redlock, ScheduleState};
    /// # async fn example(redlock: Redlock) -> Result<(), Error> {
    /// let billing = redlock.schedule("billing", "0 2 * * *");
    /// if billing.status().await?.state() == ScheduleState::Failed {
    ///     println!("{}", billing.retry().await?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self) -> Result<ScheduleStatus, Error> {
        Ok(Observation::read(&Context::new(self)?).await?.status())
    }

    /// Gives the latest due tick fresh attempts, unless it has succeeded.
    ///
    /// This only changes the schedule's record. A process that runs the schedule starts the tick
    /// within its [poll interval](Self::poll_interval), provided that the tick may still start by
    /// then. Simultaneous calls cause one run.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`status`](Self::status). After an error, the tick may or may not
    /// have fresh attempts, and it's safe to call this again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the tick either has fresh attempts or is unchanged.
    pub async fn retry(&self) -> Result<RetryOutcome, Error> {
        self.reset(ResetScope::Unfinished).await
    }

    /// Like [`retry`](Self::retry), but **repeats the tick even if it has succeeded**, or was due
    /// before the schedule was adopted.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`status`](Self::status), or [`Error::MarkNotCleared`] if the
    /// tick has succeeded and any node is down. After an error, the tick may or may not run again,
    /// so check its status before you repeat the call.
    ///
    /// # Cancel safety
    ///
    /// As after an error, the tick may or may not run again if the future is dropped.
    pub async fn rerun(&self) -> Result<RetryOutcome, Error> {
        self.reset(ResetScope::Any).await
    }

    async fn reset(&self, scope: ResetScope) -> Result<RetryOutcome, Error> {
        let context = Context::new(self)?;
        let observation = Observation::read(&context).await?;
        Box::pin(observation.reset(&context, scope)).await
    }

    /// Validates the settings and returns this process's scheduler, which adopts a new schedule as
    /// of `backdate` ago. Public only for the CLI and the blocking API.
    #[doc(hidden)]
    pub fn scheduler(&self, backdate: Duration) -> Result<Scheduler, Error> {
        Scheduler::new(self, backdate).inspect_err(|error| log_exit(&self.lock, error))
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        let second = Duration::from_secs(1);
        let message = if self.limits.max_attempts == 0 {
            "a tick must be allowed at least one attempt"
        } else if self.limits.start_within < second {
            "a tick must be allowed at least one second to start"
        } else if self
            .lock
            .settings
            .max_hold
            .is_some_and(|limit| limit < second)
        {
            "a schedule's maximum hold time must be at least one second"
        } else if self.retention < second {
            "the retention period of a schedule's record must be at least one second"
        } else if self.poll_interval < second {
            "a schedule's poll interval must be at least one second"
        } else {
            return Ok(());
        };
        Err(ConfigError::new(message))
    }
}

// Deriving this would require `G: Clone`, which guards don't implement.
impl<G> Clone for Schedule<G> {
    fn clone(&self) -> Self {
        Self {
            lock: self.lock.clone(),
            expression: self.expression.clone(),
            time_zone: self.time_zone.clone(),
            ..*self
        }
    }
}

/// Runs one attempt for as long as the lock is held.
async fn run_job<G, R: TickOutput>(
    guard: &Guard,
    tick: Tick<G>,
    job: Box<impl AsyncFnOnce(Tick<G>) -> R>,
) -> RunOutcome {
    // `while_held` would discard the result if the job's last step outlasted the lock.
    let mut result = None;
    let job = async { result = Some(job(tick).await.into_result()) };
    // Unwind safety: the job's clone of the closure is never used again.
    let held = AssertUnwindSafe(guard.while_held(job)).catch_unwind();
    if held.await.is_err() {
        return RunOutcome::Panicked;
    }
    result.map_or(RunOutcome::Cancelled, RunOutcome::Returned)
}

const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(60);
