//! `run --schedule`, which makes at most one attempt at a schedule's latest due tick.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use redlock_core::{Run as Attempt, RunOutcome, Scheduler, Skip, Skipped, format_tick};
use redlocks::{Guard, Lock, Redlock, runtime::Runtime};
use tokio::time::timeout;

use super::{RunCommand, release_after_success};
use crate::{
    args::Run,
    outcome::{ExitCode, Outcome},
};

impl RunCommand<'_> {
    /// Runs the command if an attempt is due.
    pub(super) async fn run_schedule(
        &mut self,
        redlock: &Redlock,
        expression: &str,
    ) -> Result<Outcome, Outcome> {
        let mut scheduler = scheduler(redlock, self.args, expression)?;
        let due = self.unless_stopped(scheduler.due_run()).await?;
        let (guard, run) = match due.map_err(|error| Outcome::from(error).for_run())? {
            Ok(attempt) => attempt,
            Err(skipped) => return Ok(skip(&self.args.name, skipped)),
        };
        let result = self.attempt(&mut scheduler, guard, run).await;
        let (Ok(outcome) | Err(outcome)) = &result;
        if outcome.exit_code != ExitCode::SUCCESS {
            // If a restart has taken the record, later calls would skip the tick instead of
            // retrying.
            let limit = if self.was_stopped() {
                RESTORE_TIMEOUT_AFTER_STOP
            } else {
                Duration::MAX
            };
            let _ = self
                .unless_stopped(timeout(limit, scheduler.restore()))
                .await;
        }
        result
    }

    async fn attempt(
        &mut self,
        scheduler: &mut Scheduler,
        guard: Guard,
        run: Attempt,
    ) -> Result<Outcome, Outcome> {
        let tick = run.tick::<Guard>(&guard);
        self.tick = Some(tick.clone());
        let (guard, outcome) = self.execute(guard, Some(run.mark())).await?;
        let outcome = outcome.detail("tick", tick.to_string());
        if outcome.exit_code != ExitCode::SUCCESS {
            return self.release(guard, self.runtime.now(), outcome).await;
        }
        let finish = scheduler.finish(run, &guard, RunOutcome::Returned(Ok(())));
        let recorded = self.record_success(finish).await;
        Ok(release_after_success(guard, recorded, outcome).await)
    }
}

fn scheduler(redlock: &Redlock, args: &Run, expression: &str) -> Result<Scheduler, Outcome> {
    let mut schedule = redlock.schedule(&args.name, expression);
    if let Some(zone) = &args.time_zone {
        schedule = schedule.time_zone(zone);
    }
    if let Some(lateness) = args.start_within {
        schedule = schedule.start_within(lateness);
    }
    if let Some(attempts) = args.max_attempts {
        schedule = schedule.max_attempts(attempts);
    }
    if let Some(wait) = args.wait {
        schedule = schedule.configure_lock(|lock| lock.timeout(wait));
    }
    if args.fencing {
        schedule = schedule.configure_lock(|lock| Lock::from(lock.fenced()));
    }
    // Cron starts this process just after the tick, which must still count on the first call.
    schedule
        .scheduler(Scheduler::ON_TIME)
        .map_err(Outcome::usage)
}

fn skip(name: &str, skipped: Skipped) -> Outcome {
    let retry;
    let (reason, explanation) = match skipped.reason {
        Skip::Done => ("done", "the latest tick has succeeded"),
        Skip::Superseded => ("superseded", "a later tick has started"),
        Skip::BeforeAdoption => (
            "before_adoption",
            "the schedule is new or has changed, so it starts with its next tick",
        ),
        Skip::TooLate => ("too_late", "it is too late to start the latest tick"),
        Skip::Busy => ("busy", "another process holds the job's lock"),
        Skip::Exhausted => (
            "exhausted",
            "the latest tick has used up its attempts: use `redlock reset --attempts` to allow more",
        ),
        Skip::RetryAt(time) => {
            retry = format!("the next attempt is due at {}", format_tick(time));
            ("backoff", &*retry)
        }
    };
    // Kubernetes and systemd would take a zero for the success of their retry.
    let exit_code = if skipped.is_unfinished {
        ExitCode::NOT_HELD
    } else {
        ExitCode::SUCCESS
    };
    let outcome = Outcome::new(exit_code, "skipped").for_run();
    let outcome = outcome.detail("reason", reason);
    if let Some(tick) = skipped.first_tick {
        return outcome.message(format!(
            "skipped: the servers had no record of this schedule for {name:?}, so its first tick \
             is {}",
            format_tick(tick)
        ));
    }
    // Most calls from cron are skipped, and cron emails any output.
    if io::stderr().is_terminal() {
        return outcome.message(format!("skipped: {explanation}"));
    }
    outcome
}

/// Keeps an outage from delaying the exit until a supervisor sends SIGKILL.
const RESTORE_TIMEOUT_AFTER_STOP: Duration = Duration::from_secs(1);
