//! The loop that applies a schedule's rules to the nodes. The async API, the blocking API and the
//! CLI share it, and only differ in how they run the job.

mod single_call;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, SystemTime},
};

use futures::{FutureExt, select_biased};

pub use self::single_call::Skipped;
use super::{
    Schedule,
    calendar::{Due, format_tick},
    context::Context,
    planner::{Planner, Skip},
    record::{RunAttempt, RunSuccess, ScheduleRecord},
    store::Snapshot,
    tick::Tick,
};
use crate::{
    client::Lock,
    events::EventKind,
    held::{Guard, LockHandle},
    outcome::Error,
    recipes::jobs::{Job, Mark, acquire_unless_done, invocation::Invocation},
    types::Moment,
};

/// One process's part in a schedule.
#[derive(Debug)]
pub struct Scheduler {
    context: Context,
    planner: Planner,
    started: Moment,
    /// Whether it was this process that put the expression and the zone in the record.
    has_adopted: bool,
}

/// An attempt that has been recorded, and that its host must pass to [`Scheduler::finish`].
#[derive(Debug)]
pub struct Run {
    attempt: RunAttempt,
    date: String,
    mark: Mark,
}

/// How a job ended.
#[derive(Debug)]
pub enum RunOutcome {
    /// The job returned this result.
    Returned(Result<(), String>),
    /// The job panicked.
    Panicked,
    /// The job was stopped because the lock was lost.
    Cancelled,
}

/// An attempt that is due, while this process holds the job's lock.
struct Claim {
    guard: Guard,
    mark: Mark,
    snapshot: Snapshot,
    attempt: RunAttempt,
}

/// The reason that a step didn't start an attempt.
#[derive(derive_more::From)]
enum NoRun {
    Skip(Skip),
    Error(Error),
    Shutdown,
}

impl Scheduler {
    /// Validates the settings. If the record lacks the schedule, it's adopted as of `backdate` ago.
    pub(super) fn new<G>(schedule: &Schedule<G>, backdate: Duration) -> Result<Self, Error> {
        let context = Context::new(schedule)?;
        let scheduler = Self {
            planner: context.planner(backdate),
            started: context.nodes().now(),
            has_adopted: false,
            context,
        };
        scheduler.emit(EventKind::JobCreated);
        Ok(scheduler)
    }

    /// Waits until this process has to make an attempt. Returns `None` once `signal` completes.
    ///
    /// # Errors
    ///
    /// Only fails at startup, and only if retrying can't help.
    pub async fn next_run(
        &mut self,
        signal: &mut (impl Future + Unpin),
    ) -> Result<Option<(Guard, Run)>, Error> {
        let mut failing_tick = None;
        loop {
            let due = self.context.due()?;
            let resume_at = match self.step(&self.context.job(due), due, signal).await {
                Ok(run) => return Ok(Some(run)),
                Err(NoRun::Shutdown) => return Ok(None),
                Err(NoRun::Skip(Skip::Busy)) => continue,
                Err(NoRun::Skip(Skip::RetryAt(time))) => time,
                Err(NoRun::Skip(Skip::Exhausted)) => {
                    self.warn(due.tick, "the tick has used up its attempts", None);
                    due.next
                }
                Err(NoRun::Skip(_)) => due.next,
                Err(NoRun::Error(error)) if is_permanent(&error) && !self.planner.is_adopted() => {
                    log_exit(&self.context.lock, &error);
                    return Err(error);
                }
                Err(NoRun::Error(error)) => {
                    if failing_tick.replace(due) != Some(due) {
                        self.warn(
                            due.tick,
                            "the schedule is retrying after an error",
                            Some(&error),
                        );
                    }
                    self.context.now() + ERROR_DELAY
                }
            };
            let wait = unless(self.context.wait_until(due, resume_at), self.changed(due));
            if unless(&mut *signal, wait).await.is_none() {
                return Ok(None);
            }
        }
    }

    /// Reports how an attempt ended, and stores a success.
    ///
    /// # Errors
    ///
    /// Fails if the job succeeded, but its mark couldn't be set.
    pub async fn finish(
        &mut self,
        run: Run,
        guard: &Guard,
        outcome: RunOutcome,
    ) -> Result<(), Error> {
        let job_error = match outcome {
            RunOutcome::Returned(Ok(())) => return self.store_success(run, guard).await,
            RunOutcome::Returned(Err(error)) => Some(error),
            RunOutcome::Panicked => Some("the job panicked".to_owned()),
            RunOutcome::Cancelled => None,
        };
        if let Some((invocation, error)) = run.mark.invocation.as_ref().zip(job_error) {
            invocation.job_error.get_or_init(|| error);
        }
        run.mark.report_failure(guard.check().err().as_ref());
        Ok(())
    }

    async fn store_success(&mut self, run: Run, guard: &Guard) -> Result<(), Error> {
        let tick = run.attempt.tick;
        let finished_at = self.context.now();
        self.planner.on_success(RunSuccess { tick, finished_at });
        run.mark.set().await?;
        // If this fails, the mark still tells the other hosts, and the next step repairs the
        // record.
        let _ = self.repair(guard).await;
        Ok(())
    }

    /// Resolves once the stored record or the time zone's rules have changed. Each poll is a single
    /// request, and an outage is left for the next tick to report.
    async fn changed(&self, due: Due) {
        loop {
            self.context.sleep(self.context.poll_interval).await;
            let is_changed = |stored| self.planner.is_change(stored, self.context.now());
            if self.context.due() != Ok(due)
                || self.context.store.peek().await.is_ok_and(is_changed)
            {
                return;
            }
        }
    }

    /// Starts an attempt at the tick if one is due.
    async fn step(
        &mut self,
        job: &Job,
        due: Due,
        signal: &mut (impl Future + Unpin),
    ) -> Result<(Guard, Run), NoRun> {
        let claim = unless(signal, Box::pin(self.claim(job, due))).await;
        // A recorded attempt counts, so the signal must not come between the record and the job.
        Ok(self.start(due, claim.ok_or(NoRun::Shutdown)??).await?)
    }

    /// Waits for the job's lock, and checks that an attempt is due.
    async fn claim(&mut self, job: &Job, due: Due) -> Result<Claim, NoRun> {
        let lock = job.lock_with_defaults();
        loop {
            self.sync(&lock, due).await?;
            self.planner.check_tick(due, self.context.now())?;

            let mark = Mark::new(&lock, &job.identity).map_err(Error::from)?;
            // Each of these has the lock's whole timeout. They go ahead of other schedules' first
            // reads, so that some ticks still start when the nodes can't serve them all.
            let acquisition = || {
                let lock = lock.clone().retry(mark.retry);
                Ok::<_, Error>(lock.acquisition(lock.spec()?).next_step())
            };
            let too_late = self.context.wait_until(due, self.planner.deadline(due));
            let acquired = unless(too_late, acquire_unless_done(&acquisition()?, &mark)).await;
            if let Some(guard) = acquired.ok_or(Skip::Busy)?? {
                let snapshot = self.context.store.read().await?;
                self.observe(snapshot.record);
                let now = self.context.now();
                let is_retry = self.planner.unfinished_tick(due, now).is_some()
                    && self.planner.next_attempt(due, now).is_ok();
                if is_retry {
                    let grace = self.planner.mark_grace(due, lock.settings.max_hold);
                    self.context.sleep(grace).await;
                }
                if !is_retry || !mark.read(&acquisition()?).await? {
                    return self.decide(guard, mark, snapshot, due).await;
                }
                guard.release().await;
            }
            self.planner.on_success(RunSuccess::from_mark(due.tick));
        }
    }

    /// Claims the attempt that is due now, or releases the lock.
    async fn decide(
        &self,
        guard: Guard,
        mark: Mark,
        snapshot: Snapshot,
        due: Due,
    ) -> Result<Claim, NoRun> {
        match self.planner.next_attempt(due, self.context.now()) {
            Ok(attempt) => Ok(Claim {
                guard,
                mark,
                snapshot,
                attempt,
            }),
            Err(skip) => {
                guard.release().await;
                Err(skip.into())
            }
        }
    }

    /// Records an attempt.
    async fn start(&mut self, due: Due, claim: Claim) -> Result<(Guard, Run), Error> {
        let Claim {
            guard,
            mut mark,
            snapshot,
            attempt,
        } = claim;
        let abandoned = self.planner.abandoned(due);
        let record = self.planner.record(Some(attempt));
        let time_left = self
            .planner
            .deadline(due)
            .duration_since(self.context.now());
        let patience = time_left.unwrap_or_default().min(guard.remaining());
        self.write(&guard, snapshot, record, patience).await?;
        // If its host was killed, nothing else has logged that.
        if let Some(tick) = abandoned {
            self.warn(
                tick,
                "the tick never succeeded, and a later one starts",
                None,
            );
        }
        let tick = format_tick(due.tick);
        let mut invocation = Invocation::new(self.context.nodes(), &self.context.name, Some(&tick));
        invocation.attempt = Some(attempt.number);
        mark.invocation = Some(invocation.start());
        let date = self.context.calendar.date(due.tick);
        Ok((
            guard,
            Run {
                attempt,
                date,
                mark,
            },
        ))
    }

    /// Reads the record, reports on it, and adds anything that it lacks.
    async fn sync(&mut self, lock: &Lock, due: Due) -> Result<(), NoRun> {
        let stored = self.context.store.peek().await?;
        self.observe(stored);
        self.report(due);
        let Some(repaired) = self.planner.repair(stored, due, self.context.now()) else {
            return Ok(());
        };
        // A mere renewal isn't worth waiting for, since the tick can no longer start.
        let guard = if stored == Some(repaired) {
            lock.try_acquire().await?
        } else {
            let acquired = unless(self.context.wait_until(due, due.next), lock.acquire()).await;
            Some(acquired.ok_or(Skip::Busy)??)
        };
        if let Some(guard) = guard {
            self.repair(&guard).await?;
            guard.release().await;
        }
        Ok(())
    }

    /// Brings the record up to date if necessary.
    async fn repair(&mut self, guard: &Guard) -> Result<(), Error> {
        let snapshot = self.context.store.read().await?;
        let now = self.context.now();
        let due = self.context.calendar.due(now)?;
        self.observe(snapshot.record);
        match self.planner.repair(snapshot.record, due, now) {
            Some(record) => self.write(guard, snapshot, record, Duration::ZERO).await,
            None => Ok(()),
        }
    }

    async fn write(
        &mut self,
        guard: &Guard,
        snapshot: Snapshot,
        record: ScheduleRecord,
        patience: Duration,
    ) -> Result<(), Error> {
        let due = self.context.due()?;
        let previous = self.planner.newest();
        let record = record.replacing(previous, due.tick);
        let ttl = self.context.record_ttl(due);
        let write = self
            .context
            .store
            .write(guard, snapshot, record, ttl, patience);
        let written = write.await?;
        self.observe(Some(written));
        if previous.map(|previous| previous.id) != Some(written.id) {
            self.has_adopted = true;
            if previous.is_some() {
                self.emit(EventKind::ScheduleChanged);
            }
        }
        Ok(())
    }

    fn observe(&mut self, stored: Option<ScheduleRecord>) {
        let uptime = self.context.nodes().now().duration_since(self.started);
        self.planner.observe(stored, self.context.now(), uptime);
    }

    /// Tells observers about the last success and any missed ticks.
    fn report(&mut self, due: Due) {
        self.emit(EventKind::ScheduleRead {
            last_success: self.planner.succeeded_at(),
            adopted_at: self.planner.adopted_at(),
        });
        let (after, before) = self.planner.take_missed(due, self.context.now());
        let ticks = self
            .context
            .calendar
            .ticks_after(after)
            .take(MAX_MISSED_TICKS);
        let mut missed = ticks.take_while(|tick| *tick < before);
        if let Some(first) = missed.next() {
            self.emit(EventKind::TicksMissed {
                count: 1 + missed.count(),
                first: &format_tick(first),
            });
        }
    }

    fn warn(&self, tick: SystemTime, message: &str, error: Option<&Error>) {
        let resource = self.context.name.first();
        let tick = format_tick(tick);
        let error = error.map(tracing::field::display);
        let log = || tracing::warn!(target: "redlocks", ?resource, tick, error, "{message}");
        let _ = catch_unwind(AssertUnwindSafe(log));
    }

    fn emit(&self, kind: EventKind<'_>) {
        self.context
            .nodes()
            .observers
            .emit(&self.context.name, None, kind);
    }
}

impl Run {
    /// Returns the job's argument. `guard` must have a fencing token if `G` is a `FencedGuard`.
    pub fn tick<G>(&self, guard: &Guard) -> Tick<G> {
        Tick::new(self.attempt, self.date.clone(), LockHandle::new(guard))
    }

    /// Returns the mark that tells other hosts that the tick is done.
    pub const fn mark(&self) -> &Mark {
        &self.mark
    }
}

/// Awaits `future`, or returns `None` if `stop` completes first.
async fn unless<T>(stop: impl Future, future: impl Future<Output = T>) -> Option<T> {
    select_biased! {
        _ = stop.fuse() => None,
        output = future.fuse() => Some(output),
    }
}

/// Logs the error that ends a schedule, since applications often spawn one and never check its
/// result.
pub(super) fn log_exit(lock: &Lock, error: &Error) {
    // If the name is invalid, the error says so.
    let resources = lock.resources().ok();
    let resource = resources
        .as_ref()
        .map(|it| tracing::field::debug(it.first()));
    let log = || tracing::warn!(target: "redlocks", resource, %error, "a schedule failed to start");
    let _ = catch_unwind(AssertUnwindSafe(log));
}

/// Returns `true` if only a person can fix the error.
fn is_permanent(error: &Error) -> bool {
    !error.is_transient() && !matches!(error, Error::Lost { .. } | Error::WindowElapsed { .. })
}

const ERROR_DELAY: Duration = Duration::from_secs(1);

/// Bounds the time spent counting after a long downtime or a jump of the clock.
const MAX_MISSED_TICKS: usize = 1000;
