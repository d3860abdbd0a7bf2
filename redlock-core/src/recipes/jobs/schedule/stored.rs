//! Reads a schedule's record and gives a tick fresh attempts, without knowing the expression.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    DEFAULT_RETENTION,
    calendar::format_tick,
    record::{RunAttempt, RunSuccess, ScheduleRecord},
    store::Store,
};
use crate::{
    client::{Lock, Redlock},
    held::Guard,
    outcome::Error,
    recipes::jobs::mark::{Mark, RunIdentity},
    rules::LockState,
    types::Resource,
};

/// The result of [`Schedule::retry`](super::Schedule::retry) or
/// [`Schedule::rerun`](super::Schedule::rerun). Unless it's [`Due`](Self::Due), nothing has
/// changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[must_use = "the tick only runs again if the outcome is `Due`"]
#[non_exhaustive]
pub enum RetryOutcome {
    /// The tick has all of its attempts, and a process that runs the schedule will start it.
    #[display("the tick is due, and has all of its attempts")]
    Due,
    /// The job was running during the call, or something else held its lock.
    #[display("the job is running")]
    Running,
    /// The tick has succeeded. Only `retry` returns this.
    #[display("the tick has already succeeded")]
    Succeeded,
    /// The tick was due before the schedule was adopted, so it's unknown whether it has succeeded.
    /// Only `retry` returns this.
    #[display("the tick was due before the schedule was adopted, so it may have succeeded")]
    BeforeAdoption,
    /// The time for [starting the tick](super::Schedule::start_within) has passed, or a later tick
    /// has started.
    #[display("it is too late to start the tick")]
    TooLate,
}

/// Which ticks may be given fresh attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetScope {
    /// Only a tick that hasn't succeeded.
    Unfinished,
    /// Any tick, which then no longer counts as a success.
    Any,
}

/// A decision to give a tick fresh attempts, made without the job's lock.
pub(super) struct ResetRequest {
    /// The record that the decision rests on. If the nodes have none, this one is stored.
    pub(super) seen: ScheduleRecord,
    pub(super) tick: SystemTime,
    pub(super) scope: ResetScope,
    /// When the tick can no longer start, if the caller knows that.
    pub(super) deadline: Option<SystemTime>,
    /// How long a new record lasts.
    pub(super) ttl: Duration,
}

/// A schedule's record, lock and marks on the nodes.
#[derive(Debug)]
pub struct StoredSchedule {
    lock: Lock,
    name: Resource,
    store: Store,
}

impl Redlock {
    /// Gives access to the schedule with this name. Public only for the CLI.
    #[doc(hidden)]
    pub fn stored_schedule(&self, name: &Resource) -> Result<StoredSchedule, Error> {
        StoredSchedule::new(&self.lock(name), name)
    }
}

impl StoredSchedule {
    pub(super) fn new(lock: &Lock, name: &Resource) -> Result<Self, Error> {
        Ok(Self {
            store: Store::new(&lock.client.nodes, lock.key_prefix(), name)?,
            lock: lock.clone().timeout(LOCK_TIMEOUT),
            name: name.clone(),
        })
    }

    /// Reads the record.
    ///
    /// # Errors
    ///
    /// Fails without a quorum, or if the record has an unknown format.
    pub async fn record(&self) -> Result<Option<ScheduleRecord>, Error> {
        self.store.peek().await
    }

    /// Adds the success of the record's latest attempt, if only its mark has it.
    ///
    /// # Errors
    ///
    /// Fails without a quorum.
    pub async fn add_marked_success(
        &self,
        mut record: ScheduleRecord,
    ) -> Result<ScheduleRecord, Error> {
        if let Some(tick) = record.unfinished_tick()
            && self.is_marked(tick).await?
        {
            record.success = Some(RunSuccess::from_mark(tick));
        }
        Ok(record)
    }

    /// Gives fresh attempts to the latest tick in `record` that has failed, or with
    /// [`ResetScope::Any`], that has succeeded. Returns that tick, unless there is none.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Schedule::rerun`](super::Schedule::rerun).
    pub async fn reset_recorded(
        &self,
        record: ScheduleRecord,
        scope: ResetScope,
    ) -> Result<Option<(SystemTime, RetryOutcome)>, Error> {
        let record = self.add_marked_success(record).await?;
        let tick = match scope {
            ResetScope::Unfinished => record.unfinished_tick(),
            ResetScope::Any => record.success.map(|success| success.tick),
        };
        if self.is_running(record).await? {
            return Ok(record
                .unfinished_tick()
                .map(|tick| (tick, RetryOutcome::Running)));
        }
        let Some(tick) = tick else { return Ok(None) };
        let outcome = if record.attempt.is_some_and(|attempt| attempt.tick > tick) {
            RetryOutcome::TooLate
        } else {
            let request = ResetRequest {
                seen: record,
                tick,
                scope,
                deadline: None,
                ttl: DEFAULT_RETENTION,
            };
            self.reset(&request).await?
        };
        Ok(Some((tick, outcome)))
    }

    /// Returns `true` if the record's latest attempt is still in progress.
    pub(super) async fn is_running(&self, record: ScheduleRecord) -> Result<bool, Error> {
        if record.unfinished_tick().is_none() {
            return Ok(false);
        }
        let client = &self.lock.client;
        let status = client.inspect(self.name.clone(), Duration::ZERO).await?;
        if *status.state() == LockState::Unknown {
            return Err(Error::Undecided(Box::new(status)));
        }
        Ok(record.is_running(status.holder()))
    }

    /// Returns `true` if the tick has a mark, which is set before the record has its success.
    pub(super) async fn is_marked(&self, tick: SystemTime) -> Result<bool, Error> {
        let identity = RunIdentity::Tick {
            tick: format_tick(tick),
            // Only setting a mark depends on the window.
            window: LOCK_TIMEOUT,
        };
        let mark = Mark::new(&self.lock, &identity)?;
        mark.read(&self.lock.acquisition(self.lock.spec()?)).await
    }

    /// Gives the tick fresh attempts, unless the request has become outdated.
    pub(super) async fn reset(&self, request: &ResetRequest) -> Result<RetryOutcome, Error> {
        let guard = match self.lock.acquire().await {
            Err(error) if error.is_contended() => return Ok(RetryOutcome::Running),
            guard => guard?,
        };
        let outcome = self.reset_with(&guard, request).await;
        guard.release().await;
        outcome
    }

    async fn reset_with(
        &self,
        guard: &Guard,
        request: &ResetRequest,
    ) -> Result<RetryOutcome, Error> {
        let ResetRequest {
            seen, tick, scope, ..
        } = *request;
        let snapshot = self.store.read().await?;
        let mut record = snapshot.record.unwrap_or(seen);
        // A simultaneous call may have got here first, and its run must not be repeated.
        if record.attempt != seen.attempt {
            let is_reset = |attempt: RunAttempt| attempt.tick == tick && attempt.number == 0;
            return Ok(match record.attempt.is_some_and(is_reset) {
                true => RetryOutcome::Due,
                false => RetryOutcome::Running,
            });
        }
        let now = self.lock.runtime().wall_clock();
        if request.deadline.is_some_and(|deadline| now >= deadline) {
            return Ok(RetryOutcome::TooLate);
        }
        let success = record.success.take_if(|success| success.tick == tick);
        if success.is_some() || self.is_marked(tick).await? {
            if scope == ResetScope::Unfinished {
                return Ok(RetryOutcome::Succeeded);
            }
            // The mark goes first, because a host that finds one puts the success back.
            let client = Arc::clone(&self.lock.client);
            let mark = self.name.tick_mark(&format_tick(tick));
            let _ = Redlock { client }.clear_mark(&mark).await?;
        }
        record.attempt = Some(RunAttempt {
            tick,
            number: 0,
            started_at: now,
        });
        // Going by the clock outranks any record that the nodes have lost, but a host remembers.
        let record = record.replacing(snapshot.record, now);
        let ttl = snapshot.remaining.unwrap_or(request.ttl);
        let write = self
            .store
            .write(guard, snapshot, record, ttl, Duration::ZERO);
        write.await.map(|_| RetryOutcome::Due)
    }
}

/// Long enough to outwait hosts that only hold the lock to look at the record.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
