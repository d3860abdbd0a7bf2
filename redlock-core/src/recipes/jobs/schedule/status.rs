//! Works out what a schedule does next, for a process that needn't be running it.

use std::time::{Duration, SystemTime};

use super::{
    calendar::{Due, format_tick},
    context::Context,
    planner::{Planner, Skip},
    record::{RunAttempt, RunSuccess},
    stored::{ResetRequest, ResetScope, RetryOutcome, StoredSchedule},
};
use crate::outcome::Error;

/// A snapshot of a schedule across all processes, returned by
/// [`Schedule::status`](super::Schedule::status).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleStatus {
    state: ScheduleState,
    due: Due,
    last_success: Option<RunSuccess>,
    latest_attempt: Option<RunAttempt>,
}

/// What a schedule is doing, and what happens next. It displays as a short phrase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum ScheduleState {
    /// The nodes have no record of the schedule, usually because no process has run it yet.
    #[display("no record")]
    NoRecord,
    /// Nothing runs before the next tick, because the latest one has succeeded or was due before
    /// the schedule was adopted.
    #[display("waiting for the next tick")]
    Waiting,
    /// An attempt at the latest tick may start now. If this lasts more than a few seconds beyond
    /// the [poll interval](super::Schedule::poll_interval), check that a process runs the schedule.
    #[display("due")]
    Due,
    /// An attempt is in progress, possibly for an earlier tick. After a crash, this lasts until the
    /// job's lock expires.
    #[display("running")]
    Running,
    /// An attempt at the latest tick has failed, and another will follow.
    #[display("failed, retrying at {}", format_tick(*at))]
    #[non_exhaustive]
    Retrying {
        /// When the next attempt is due.
        at: SystemTime,
    },
    /// The latest tick has failed, and has used up its attempts or its time to start.
    #[display("failed")]
    Failed,
    /// The [time to start](super::Schedule::start_within) elapsed before any process started the
    /// latest tick, or before one restarted it after a `retry` or `rerun`.
    #[display("missed")]
    Missed,
}

impl ScheduleStatus {
    /// Returns what the schedule is doing, and what happens next.
    pub const fn state(&self) -> ScheduleState {
        self.state
    }

    /// Returns the latest due tick, which is the one that [`retry`](super::Schedule::retry) and
    /// [`rerun`](super::Schedule::rerun) apply to.
    pub const fn latest_tick(&self) -> SystemTime {
        self.due.tick
    }

    /// Returns the tick that follows the latest due one.
    pub const fn next_tick(&self) -> SystemTime {
        self.due.next
    }

    /// Returns the last tick that has succeeded.
    ///
    /// The record only holds one success, so after a [`rerun`](super::Schedule::rerun) of that
    /// tick, this is `None` until the job succeeds again.
    pub const fn last_success(&self) -> Option<RunSuccess> {
        self.last_success
    }

    /// Returns the latest attempt, which may be running, or have failed or succeeded.
    ///
    /// This is `None` before the first attempt, and from when a tick is given fresh attempts until
    /// the first of them starts.
    pub const fn latest_attempt(&self) -> Option<RunAttempt> {
        self.latest_attempt
    }
}

/// What a process that started the schedule now would know about it.
pub(super) struct Observation {
    stored: StoredSchedule,
    planner: Planner,
    now: SystemTime,
    due: Due,
    is_running: bool,
}

impl Observation {
    /// Reads the record, the lock and the mark. In this order, an attempt that succeeds in between
    /// can't look like a failure.
    pub(super) async fn read(context: &Context) -> Result<Self, Error> {
        let stored = context.stored()?;
        let record = stored.record().await?;
        let now = context.now();
        let due = context.calendar.due(now)?;
        let mut planner = context.planner(Duration::ZERO);
        planner.observe(record, now, Duration::ZERO);
        let mut is_running = false;
        if let Some(record) = record {
            is_running = stored.is_running(record).await?;
            let is_done = planner.check_tick(due, now) == Err(Skip::Done);
            if !is_done && !is_running && stored.is_marked(due.tick).await? {
                planner.on_success(RunSuccess::from_mark(due.tick));
            }
        }
        Ok(Self {
            stored,
            planner,
            now,
            due,
            is_running,
        })
    }

    pub(super) fn status(&self) -> ScheduleStatus {
        ScheduleStatus {
            state: self.state(),
            due: self.due,
            last_success: self.planner.record(None).success,
            latest_attempt: self.latest_attempt(),
        }
    }

    /// Gives the latest due tick fresh attempts. A new record lasts for as long as a host's would.
    pub(super) async fn reset(
        &self,
        context: &Context,
        scope: ResetScope,
    ) -> Result<RetryOutcome, Error> {
        let Self {
            planner, due, now, ..
        } = self;
        let outcome = match (planner.check_tick(*due, *now), scope) {
            _ if self.is_running => RetryOutcome::Running,
            (Err(Skip::Done), ResetScope::Unfinished) => RetryOutcome::Succeeded,
            (Err(Skip::BeforeAdoption), ResetScope::Unfinished) => RetryOutcome::BeforeAdoption,
            (Err(Skip::Superseded), _) => RetryOutcome::TooLate,
            _ if *now >= planner.deadline(*due) => RetryOutcome::TooLate,
            (Ok(()), _) if !self.is_attempted() => RetryOutcome::Due,
            _ => {
                let request = ResetRequest {
                    seen: planner.newest().unwrap_or(planner.record(None)),
                    tick: due.tick,
                    scope,
                    deadline: Some(planner.deadline(*due)),
                    ttl: context.record_ttl(*due),
                };
                self.stored.reset(&request).await?
            }
        };
        Ok(outcome)
    }

    fn state(&self) -> ScheduleState {
        match self.planner.next_attempt(self.due, self.now) {
            _ if self.planner.newest().is_none() => ScheduleState::NoRecord,
            _ if self.is_running => ScheduleState::Running,
            Ok(_) => ScheduleState::Due,
            Err(Skip::Done | Skip::Superseded | Skip::BeforeAdoption) => ScheduleState::Waiting,
            Err(Skip::RetryAt(at)) if at < self.planner.deadline(self.due) => {
                ScheduleState::Retrying { at }
            }
            Err(_) if self.is_attempted() => ScheduleState::Failed,
            Err(_) => ScheduleState::Missed,
        }
    }

    fn latest_attempt(&self) -> Option<RunAttempt> {
        let attempt = self.planner.latest_attempt(self.now);
        attempt.filter(|attempt| attempt.number > 0)
    }

    /// Returns `true` if the latest due tick has used any of its attempts.
    fn is_attempted(&self) -> bool {
        self.latest_attempt()
            .is_some_and(|attempt| attempt.tick == self.due.tick)
    }
}
