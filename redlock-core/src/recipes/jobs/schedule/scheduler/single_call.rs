//! The scheduler of a process that makes at most one attempt and then exits, as the CLI does.

use std::{
    future::pending,
    time::{Duration, SystemTime},
};

use super::{ERROR_DELAY, NoRun, Run, Scheduler, is_permanent, unless};
use crate::{
    held::Guard,
    outcome::Error,
    recipes::jobs::schedule::{calendar::Due, planner::Skip},
};

/// Why a single call has made no attempt.
#[derive(Clone, Copy, Debug)]
pub struct Skipped {
    /// The rule that applies.
    pub reason: Skip,
    /// Whether the latest tick has failed or may still be running.
    pub is_unfinished: bool,
    /// The schedule's first tick, if this call has adopted it too late for the latest due one.
    pub first_tick: Option<SystemTime>,
}

impl Scheduler {
    /// How long after a tick a single call still counts as the one that was made for it.
    pub const ON_TIME: Duration = Duration::from_secs(60);

    /// Starts an attempt at the latest due tick, or returns why none is due.
    ///
    /// Unless the lock has a timeout, only a call right after the tick waits for a running job.
    /// Later ones just outwait the lock of a dead host, so that frequent calls can't pile up.
    ///
    /// # Errors
    ///
    /// Fails if retrying can't help, or if an outage outlasts the tick or the lock's timeout.
    pub async fn due_run(&mut self) -> Result<Result<(Guard, Run), Skipped>, Error> {
        let started = self.context.now();
        let due = self.context.calendar.due(started)?;
        let timeout = self.context.lock.timeout;
        let patience = timeout.unwrap_or(Duration::MAX).min(due.interval());
        let give_up_at = due.next.min(started + patience);
        let is_late = timeout.is_none() && started > due.tick + Self::ON_TIME;
        let mut job = self.context.job(due);
        if is_late {
            let lock = job.lock_with_defaults();
            let key_ttl = lock
                .settings
                .ttl()
                .saturating_add(lock.client.settings().grace);
            job.lock.timeout = Some(key_ttl.saturating_add(BRIEF_WAIT));
        }
        let reason = loop {
            match self.step(&job, due, &mut pending::<()>()).await {
                Ok(run) => return Ok(Ok(run)),
                Err(NoRun::Skip(reason)) => break reason,
                Err(NoRun::Error(error)) if is_late && error.is_contended() => break Skip::Busy,
                Err(NoRun::Error(error))
                    if is_permanent(&error) || self.context.now() + ERROR_DELAY >= give_up_at =>
                {
                    return Err(error);
                }
                Err(_) => self.context.sleep(ERROR_DELAY).await,
            }
        };
        let is_unfinished = self.is_unfinished(due).await?;
        let is_passed_over = matches!(reason, Skip::BeforeAdoption | Skip::TooLate);
        Ok(Err(Skipped {
            reason,
            is_unfinished: is_unfinished || reason == Skip::Busy,
            first_tick: (self.has_adopted && is_passed_over).then_some(due.next),
        }))
    }

    /// Briefly tries to write the record back if the nodes have lost it. A process that is about to
    /// exit may have the only copy.
    pub async fn restore(&mut self) {
        let nodes = self.context.nodes();
        let timeout = nodes.timer(nodes.now().saturating_add(BRIEF_WAIT));
        let restore = async {
            while let Ok(due) = self.context.due()
                && let Err(NoRun::Error(error)) = self
                    .sync(&self.context.job(due).lock_with_defaults(), due)
                    .await
                && !is_permanent(&error)
            {
                self.context.sleep(ERROR_DELAY).await;
            }
        };
        unless(timeout, restore).await;
    }

    /// Returns `true` if this tick or a later one has been attempted, and has neither a success in
    /// the record nor a mark. A host that has lost its lock only sets the mark.
    async fn is_unfinished(&self, due: Due) -> Result<bool, Error> {
        match self.planner.unfinished_tick(due, self.context.now()) {
            Some(tick) => Ok(!self.context.stored()?.is_marked(tick).await?),
            None => Ok(false),
        }
    }
}

/// How long a single call waits for anything but a running job.
const BRIEF_WAIT: Duration = Duration::from_secs(10);
