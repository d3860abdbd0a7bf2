//! `run --schedule`, which makes at most one attempt at a schedule's latest due tick.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use jiff::{
    Timestamp,
    tz::{Offset, TimeZone},
};
use redlock_core::{RunOutcome, Scheduler, Skip};
use redlocks::{Guard, Lock, Redlock, runtime::Runtime};

use super::{RunCommand, release_after_success};
use crate::{
    args::Run,
    outcome::{ExitCode, Outcome},
    schedule::format_time,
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
            Err(skip) => return Ok(skipped(skip)),
        };
        let tick = run.tick::<Guard>(&guard).to_string();
        self.tick = Some(tick.clone());
        let (guard, outcome) = self.execute(guard, Some(run.mark())).await?;
        let outcome = outcome.detail("tick", tick);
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
    match &args.time_zone {
        Some(zone) => schedule = schedule.time_zone(zone),
        None => check_host_uses_utc()?,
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
    schedule.scheduler(BACKDATE).map_err(Outcome::usage)
}

/// Fails unless cron, which uses local time, agrees with a schedule in UTC all year.
fn check_host_uses_utc() -> Result<(), Outcome> {
    let now = Timestamp::now();
    let problem = match TimeZone::try_system() {
        Ok(zone) if zone.to_offset(now) == Offset::UTC && zone.following(now).next().is_none() => {
            return Ok(());
        }
        Ok(zone) => format!("is {}", zone.iana_name().unwrap_or("not UTC")),
        Err(_) => "is unknown".to_owned(),
    };
    Err(Outcome::usage(format!(
        "this host's time zone {problem}, so --schedule requires --time-zone: use the same IANA \
         name on every host, such as UTC or Europe/Berlin"
    )))
}

fn skipped(skip: Skip) -> Outcome {
    let retry;
    let (reason, explanation) = match skip {
        Skip::Done => ("done", "the latest tick has succeeded"),
        Skip::Superseded => ("superseded", "a later tick has started"),
        Skip::BeforeAdoption => (
            "before_adoption",
            "the schedule is new or has changed, so it starts with its next tick",
        ),
        Skip::TooLate => ("too_late", "it is too late to start the latest tick"),
        Skip::Busy => ("busy", "the lock was held until it was too late to start"),
        Skip::Exhausted => (
            "exhausted",
            "the latest tick has used up its attempts: use `redlock reset --attempts` to allow more",
        ),
        Skip::RetryAt(time) => {
            retry = format!("the next attempt is due at {}", format_time(time));
            ("backoff", &*retry)
        }
    };
    let outcome = Outcome::new(ExitCode::SUCCESS, "skipped").detail("reason", reason);
    // Most calls from cron are skipped, and cron emails any output.
    if io::stderr().is_terminal() {
        return outcome.message(format!("skipped: {explanation}"));
    }
    outcome
}

/// Cron starts this process just after the tick, which must still count on the first call.
const BACKDATE: Duration = Duration::from_secs(60);
