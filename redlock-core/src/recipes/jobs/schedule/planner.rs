//! The rules of a schedule, as pure logic: given the record and the time, what should a host do?

use std::time::{Duration, SystemTime};

use super::{
    calendar::Due,
    record::{RunAttempt, RunSuccess, ScheduleRecord},
};

/// What one process knows about its schedule.
#[derive(Debug)]
pub(super) struct Planner {
    id: u64,
    limits: Limits,
    /// When this process started the schedule.
    started_at: SystemTime,
    /// The uptime at which the clock was last set back to before that start.
    uptime_at_start: Duration,
    /// How long before that it adopts the schedule, if the record doesn't have it yet.
    backdate: Duration,
    /// The earliest adoption that the record has shown for this ID. Keeping it here lets running
    /// processes carry on after the nodes have lost their data. Once it's set, another ID in the
    /// record means that a deploy is replacing this process.
    recorded_adoption: Option<SystemTime>,
    /// The newest record that this process has read or written, in case the nodes lose it.
    newest: Option<ScheduleRecord>,
    /// The last success that this process has had or seen, unless it has been reset.
    success: Option<RunSuccess>,
    /// When the job last succeeded, even if that has been reset.
    succeeded_at: Option<SystemTime>,
    /// Every tick up to this time is known to have been attempted, or was reported as missed.
    accounted_until: Option<SystemTime>,
}

/// The limits on a tick's attempts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) max_attempts: u32,
    pub(super) start_within: Duration,
}

/// The reason that a host doesn't start the latest due tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// The tick has succeeded.
    Done,
    /// A later tick has started.
    Superseded,
    /// The tick was due before the schedule was adopted.
    BeforeAdoption,
    /// The time for starting the tick has passed.
    TooLate,
    /// This host gave up waiting for the job's lock.
    Busy,
    /// The tick has used up its attempts.
    Exhausted,
    /// The tick's next attempt is due at this time.
    RetryAt(SystemTime),
}

impl Planner {
    pub(super) const fn new(id: u64, limits: Limits, now: SystemTime, backdate: Duration) -> Self {
        Self {
            id,
            limits,
            started_at: now,
            uptime_at_start: Duration::ZERO,
            backdate,
            recorded_adoption: None,
            newest: None,
            success: None,
            succeeded_at: None,
            accounted_until: None,
        }
    }

    /// Learns from the stored record. The other methods go by the newest one observed so far.
    pub(super) fn observe(
        &mut self,
        stored: Option<ScheduleRecord>,
        now: SystemTime,
        uptime: Duration,
    ) {
        // The wall clock may have been corrected. If it's now before the start, it may just as well
        // be broken, so start afresh.
        if now < self.started_at {
            self.uptime_at_start = uptime;
        }
        self.started_at = now - uptime.saturating_sub(self.uptime_at_start);
        self.accounted_until = self.accounted_until.min(Some(now));
        let own = stored.filter(|record| record.id == self.id);
        let adoptions = [self.recorded_adoption, own.map(|record| record.adopted_at)];
        self.recorded_adoption = adoptions.into_iter().flatten().min();
        self.remember(stored);
        let successes = [self.success, self.newest.and_then(|record| record.success)];
        let successes = successes.into_iter().flatten();
        self.success = successes.filter(|it| is_plausible(it.tick, now)).max();
        let finished_at = self.success.map(|success| success.finished_at);
        self.succeeded_at = finished_at.or(self.succeeded_at.filter(|it| is_plausible(*it, now)));
    }

    /// Keeps the newer of the stored record and the remembered one.
    fn remember(&mut self, stored: Option<ScheduleRecord>) {
        let Some((known, mut newest)) = self.newest.zip(self.newest.max(stored)) else {
            self.newest = stored;
            return;
        };
        // No write removes an attempt, so this one adopted the schedule after a loss of data.
        if newest.attempt.is_none() {
            newest.attempt = known.attempt;
            newest.success = newest.success.max(known.success);
        }
        // A tick that has succeeded only gets another attempt after a reset. Should that not hold,
        // the tick's mark brings the success back.
        if newest.attempt != known.attempt {
            self.success
                .take_if(|own| Some(own.tick) == newest.unfinished_tick());
        }
        self.newest = Some(newest);
    }

    /// Returns the record to write if the stored one is outdated, if it lacks this process's
    /// adoption or a success that it knows of, or if no attempt is going to renew it for the next
    /// tick.
    pub(super) fn repair(
        &self,
        stored: Option<ScheduleRecord>,
        due: Due,
        now: SystemTime,
    ) -> Option<ScheduleRecord> {
        let mut record = self.newest.unwrap_or(self.record(None));
        if !self.is_adopted() {
            record.id = self.id;
            record.adopted_at = self.adopted_at();
        }
        let tick = |success: Option<RunSuccess>| success.map(|success| success.tick);
        if tick(self.success) > tick(record.success) {
            record.success = self.success;
        }
        let needs_renewal = record.revision < due.tick && now >= self.deadline(due);
        (needs_renewal || stored != Some(record)).then_some(record)
    }

    /// Decides whether the tick may still start on any host.
    ///
    /// This doesn't need the job's lock, because an attempt in progress can't change the answer.
    pub(super) fn check_tick(&self, due: Due, now: SystemTime) -> Result<(), Skip> {
        let attempted = self.latest_attempt(now).map(|attempt| attempt.tick);
        let succeeded = self.success.map(|success| success.tick);
        let tick = Some(due.tick);
        if succeeded == tick {
            Err(Skip::Done)
        } else if attempted.max(succeeded) > tick {
            Err(Skip::Superseded)
        } else if due.tick <= self.adopted_at() && attempted != tick {
            Err(Skip::BeforeAdoption)
        } else if !(due.tick..self.deadline(due)).contains(&now) {
            Err(Skip::TooLate)
        } else {
            Ok(())
        }
    }

    /// Returns the attempt that the holder of the job's lock should start now.
    pub(super) fn next_attempt(&self, due: Due, now: SystemTime) -> Result<RunAttempt, Skip> {
        self.check_tick(due, now)?;
        let previous = self
            .latest_attempt(now)
            .filter(|attempt| attempt.tick == due.tick);
        let made = previous.map_or(0, |attempt| attempt.number);
        if made >= self.limits.max_attempts {
            return Err(Skip::Exhausted);
        }
        if let Some(previous) = previous
            && is_plausible(previous.started_at, now)
        {
            let retry_at = previous.started_at + self.retry_delay(due, made);
            if now < retry_at {
                return Err(Skip::RetryAt(retry_at));
            }
        }
        Ok(RunAttempt {
            tick: due.tick,
            number: made + 1,
            started_at: now,
        })
    }

    /// Returns this process's own record, with the given attempt.
    pub(super) fn record(&self, attempt: Option<RunAttempt>) -> ScheduleRecord {
        ScheduleRecord {
            revision: SystemTime::UNIX_EPOCH,
            id: self.id,
            adopted_at: self.adopted_at(),
            attempt,
            success: self.success,
        }
    }

    /// Returns the exclusive bounds of the ticks that no host has attempted and that can no longer
    /// start. Each tick is only included once.
    pub(super) fn take_missed(&mut self, due: Due, now: SystemTime) -> (SystemTime, SystemTime) {
        let attempted = self.newest.and_then(|record| Some(record.attempt?.tick));
        let succeeded = self.success.map(|success| success.tick);
        let known = [self.accounted_until, attempted, succeeded];
        // Backdating an adoption doesn't make the ticks before it missed.
        let since = match self.recorded_adoption {
            Some(_) => self.adopted_at(),
            None => self.started_at,
        };
        let after = known.into_iter().flatten().fold(since, Ord::max);
        let is_late = now >= self.deadline(due);
        let before = if is_late { due.next } else { due.tick };
        self.accounted_until = Some(after.max(before - Duration::from_secs(1)));
        (after, before)
    }

    /// Returns the tick that `due` replaces in the record, if it was attempted but never succeeded.
    pub(super) fn abandoned(&self, due: Due) -> Option<SystemTime> {
        let tick = self
            .newest?
            .attempt
            .filter(|attempt| attempt.number > 0)?
            .tick;
        let succeeded = self.success.map(|success| success.tick);
        (succeeded < Some(tick) && tick < due.tick).then_some(tick)
    }

    /// Returns the time from which the tick may no longer start.
    pub(super) fn deadline(&self, due: Due) -> SystemTime {
        due.tick + self.allowed_lateness(due)
    }

    /// Returns how long a retry waits under the lock before it rereads the mark. After an outage,
    /// the previous attempt may have succeeded, and its host may be about to store that.
    ///
    /// The wait counts against the tick's time to start and the lock's `max_hold`, so it only takes
    /// a small part of either.
    pub(super) fn mark_grace(&self, due: Due, max_hold: Option<Duration>) -> Duration {
        let available = self
            .allowed_lateness(due)
            .min(max_hold.unwrap_or(Duration::MAX));
        (available / 32).min(MAX_MARK_GRACE)
    }

    /// Returns the latest attempt, unless a broken clock has recorded it.
    pub(super) fn latest_attempt(&self, now: SystemTime) -> Option<RunAttempt> {
        let attempt = self.newest?.attempt;
        attempt.filter(|attempt| is_plausible(attempt.tick, now))
    }

    /// Returns this tick or a later one, if it has been attempted but hasn't succeeded.
    pub(super) fn unfinished_tick(&self, due: Due, now: SystemTime) -> Option<SystemTime> {
        let tick = self.latest_attempt(now)?.tick;
        let succeeded = self.success.map(|success| success.tick);
        (tick >= due.tick && Some(tick) > succeeded).then_some(tick)
    }

    /// Returns `true` if an idle process has to act on the stored record. An attempt by a broken
    /// clock would only make it forget its own tick's attempts.
    pub(super) fn is_change(&self, stored: Option<ScheduleRecord>, now: SystemTime) -> bool {
        let attempt = stored.and_then(|record| record.attempt);
        stored != self.newest && attempt.is_none_or(|attempt| is_plausible(attempt.tick, now))
    }

    pub(super) const fn newest(&self) -> Option<ScheduleRecord> {
        self.newest
    }

    pub(super) const fn succeeded_at(&self) -> Option<SystemTime> {
        self.succeeded_at
    }

    pub(super) const fn is_adopted(&self) -> bool {
        self.recorded_adoption.is_some()
    }

    pub(super) const fn on_success(&mut self, success: RunSuccess) {
        self.success = Some(success);
    }

    pub(super) fn adopted_at(&self) -> SystemTime {
        let own = self.started_at - self.backdate;
        self.recorded_adoption.map_or(own, |time| time.min(own))
    }

    fn allowed_lateness(&self, due: Due) -> Duration {
        due.interval().min(self.limits.start_within)
    }

    /// Returns the time between the starts of two attempts, given how many have been made. The
    /// first five attempts span a third of the allowed lateness.
    fn retry_delay(&self, due: Due, made: u32) -> Duration {
        let divisor = match made {
            0 => return Duration::ZERO,
            1 => 256,
            2 => 64,
            3 => 16,
            _ => 4,
        };
        self.allowed_lateness(due).min(DAY) / divisor
    }
}

/// Returns `false` for a time that must have been recorded by a broken clock. Honoring it would
/// stop the schedule until then.
fn is_plausible(time: SystemTime, now: SystemTime) -> bool {
    time <= now + MAX_CLOCK_SKEW
}

const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

const MAX_MARK_GRACE: Duration = Duration::from_secs(3);

const DAY: Duration = Duration::from_secs(24 * 3600);
