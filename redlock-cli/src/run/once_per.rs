//! `--once-per`: recognizes starts that belong to the same scheduled run.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::try_join_all;
use redlocks::{
    Error, Guard, Redlock, Renewal, Retry,
    admin::{Holder, KeyState, LockState},
    settings::Owner,
};

use crate::{
    args::Run,
    outcome::Outcome,
    overview::{DONE, split_mark_label},
};

/// One start of a command that is scheduled on several hosts.
///
/// Starts that are less than half a period apart belong to the same run. A successful one leaves a
/// mark: a lock that is never released, with the time of the start and the host as its label. Time
/// is divided into slots of half a period, and each slot has its own mark. So the mark of the same
/// run is in the slot of this start, or in one next to it.
#[derive(Debug)]
pub(super) struct ScheduledStart<'a> {
    name: &'a str,
    period: Duration,
    /// Unix time in milliseconds.
    started: u128,
    mark_ttl: Duration,
}

impl<'a> ScheduledStart<'a> {
    /// A start at the current time.
    pub(super) fn now(args: &'a Run, period: Duration) -> Result<Self, Outcome> {
        if period < MIN_PERIOD {
            return Err(Outcome::usage(format!(
                "--once-per must be at least {MIN_PERIOD:?}"
            )));
        }
        let started = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_err(|_| Outcome::failed("the clock of this machine shows a time before 1970"))?
            .as_millis();
        // Another host reads the mark only after its wait for the lock.
        let needed = period.saturating_add(args.wait.unwrap_or(period));
        let mark_ttl = needed.min(MAX_MARK_TTL).max(args.ttl);
        Ok(Self {
            name: &args.name,
            period,
            started,
            mark_ttl,
        })
    }

    /// Whether another start of the same run has succeeded. Call it while holding the command's
    /// lock.
    pub(super) async fn is_done(&self, redlock: &Redlock) -> Result<bool, Error> {
        let marks = self.slots().map(|slot| redlock.inspect(self.mark(slot)));
        let marks = try_join_all(marks).await?;
        // One node is enough: nothing sets a mark before the command has succeeded.
        for node in marks.iter().flat_map(|mark| mark.nodes()) {
            if let Ok(KeyState::Held { token, .. }) = node.answer()
                && let Some((started, _)) = token.owner().and_then(split_mark_label)
                && self.is_same_run(started)
            {
                return Ok(true);
            }
        }
        match marks
            .iter()
            .find(|mark| matches!(mark.state(), LockState::Unknown))
        {
            Some(mark) => Err(Error::Undecided(Box::new(mark.clone()))),
            None => Ok(false),
        }
    }

    pub(super) async fn mark_done(&self, redlock: &Redlock, lock: &Guard) -> Result<(), Error> {
        let holder = Holder::of(lock.token(), SystemTime::now());
        let mut label = format!("{},{}", self.started, holder.name().unwrap_or_default());
        label.truncate(Owner::MAX_BYTES);
        let guard = redlock
            .lock(self.mark(self.slot()))
            .owner(label)
            .ttl(self.mark_ttl)
            .renewal(Renewal::off())
            .timeout(TIME_TO_MARK)
            .retry(Retry::default().unlimited())
            .await?;
        // The key stays until it expires.
        drop(guard.into_lease());
        Ok(())
    }

    const fn is_same_run(&self, other_start: u128) -> bool {
        self.started.abs_diff(other_start) < self.half_period()
    }

    /// The slots that may have the mark of this run.
    const fn slots(&self) -> [u128; 3] {
        [self.slot().saturating_sub(1), self.slot(), self.slot() + 1]
    }

    const fn slot(&self) -> u128 {
        self.started / self.half_period()
    }

    const fn half_period(&self) -> u128 {
        self.period.as_millis() / 2
    }

    fn mark(&self, slot: u128) -> String {
        format!("{}{DONE}{:?}:{slot}", self.name, self.period)
    }
}

/// Half of this is the resolution of the times in the marks.
const MIN_PERIOD: Duration = Duration::from_millis(2);

/// Keeps the TTL of a mark valid, however long `--wait` is.
const MAX_MARK_TTL: Duration = Duration::from_secs(50 * 365 * 24 * 3600);

/// How long to keep trying to set the mark, so that a short outage does not cause a repeat.
const TIME_TO_MARK: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daily_job_runs_once_a_day_at_any_hour_and_with_daylight_saving_time() {
        const HOUR: u128 = 3_600_000;
        let period = Duration::from_secs(24 * 3600);
        let at = |started| ScheduledStart {
            name: "a",
            period,
            started,
            mark_ttl: period,
        };
        for first in (0..24).map(|hour| at((500_000 + hour) * HOUR)) {
            let skips = |started| {
                at(started).slots().contains(&first.slot())
                    && at(started).is_same_run(first.started)
            };
            for difference in [0, 5_000, HOUR, 12 * HOUR - 1] {
                assert!(skips(first.started + difference) && skips(first.started - difference));
            }
            for hours in [12, 23, 24, 25] {
                let next = first.started + hours * HOUR;
                assert!(
                    !skips(next) && at(next).slot() != first.slot(),
                    "{first:?} {hours}"
                );
            }
        }
    }
}
