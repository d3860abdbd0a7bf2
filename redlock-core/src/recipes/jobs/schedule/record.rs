//! A schedule's record and its stored format.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

use super::calendar::format_tick;
use crate::types::{ConfigError, Holder, Owner, Resource};

/// What the hosts of a schedule share. Of two records, the greater one is newer.
///
/// It's stored as an owner label of comma-separated fields: `v1`, the revision, the ID, the
/// adoption, the attempt and the success. Times are in milliseconds since the Unix epoch, the ID is
/// in hexadecimal, and the fields of a missing attempt or success are empty. Readers ignore any
/// further fields, so that a later release can add some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduleRecord {
    /// Increases with every write. A host uses its latest due tick, plus a millisecond for each
    /// write since. Counting orders a tick's attempts whatever the hosts' clocks say, and starting
    /// from the tick outranks older records that the host couldn't see, such as one on a node that
    /// was down while the others lost their data.
    pub(super) revision: SystemTime,
    /// The latest attempt. It comes next, so that it outranks an adoption with the same revision.
    pub attempt: Option<RunAttempt>,
    /// A hash of the cron expression and the time zone.
    pub(super) id: u64,
    /// When that expression and zone were adopted.
    pub adopted_at: SystemTime,
    /// The last success.
    pub success: Option<RunSuccess>,
}

/// An attempt to run a schedule's tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunAttempt {
    pub(super) tick: SystemTime,
    /// Zero in the record of a tick that has been given fresh attempts.
    pub(super) number: u32,
    pub(super) started_at: SystemTime,
}

/// A schedule's tick that has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunSuccess {
    pub(super) tick: SystemTime,
    pub(super) finished_at: SystemTime,
}

impl RunAttempt {
    /// Returns the time that the run was scheduled for.
    pub const fn tick(&self) -> SystemTime {
        self.tick
    }

    /// Returns how many attempts the tick has had across all processes, including this one.
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// Returns when the attempt started, by its host's clock.
    pub const fn started_at(&self) -> SystemTime {
        self.started_at
    }
}

impl RunSuccess {
    /// Returns the time that the run was scheduled for.
    pub const fn tick(&self) -> SystemTime {
        self.tick
    }

    /// Returns when the job finished, by its host's clock. If that host crashed before recording
    /// the time, this is the tick.
    pub const fn finished_at(&self) -> SystemTime {
        self.finished_at
    }

    /// Only the record says when a job finished, so this assumes the earliest possible time.
    pub(super) const fn from_mark(tick: SystemTime) -> Self {
        Self {
            tick,
            finished_at: tick,
        }
    }
}

impl ScheduleRecord {
    /// Decodes the owner label of a record's key. Returns `None` if its format is unknown.
    #[must_use]
    pub fn from_label(label: &str) -> Option<Self> {
        let fields: Vec<_> = label.split(',').collect();
        let (head, rest) = fields.split_at_checked(4)?;
        let (attempt, success) = rest.split_at_checked(3)?;
        let [VERSION, revision, id, adopted_at] = *head else {
            return None;
        };
        let attempt = match *attempt {
            ["", "", ""] => None,
            [tick, number, started_at] => Some(RunAttempt {
                tick: parse_time(tick)?,
                number: number.parse().ok()?,
                started_at: parse_time(started_at)?,
            }),
            _ => return None,
        };
        let success = match *success {
            ["", "", ..] => None,
            [tick, finished_at, ..] => Some(RunSuccess {
                tick: parse_time(tick)?,
                finished_at: parse_time(finished_at)?,
            }),
            _ => return None,
        };
        Some(Self {
            revision: parse_time(revision)?,
            id: u64::from_str_radix(id, 16).ok()?,
            adopted_at: parse_time(adopted_at)?,
            attempt,
            success,
        })
    }

    /// Encodes the record. Even the largest values fit in a label.
    pub(super) fn to_label(self) -> Result<Owner, ConfigError> {
        let revision = millis(self.revision);
        let id = self.id;
        let adopted_at = millis(self.adopted_at);
        let attempt = self.attempt.map_or(",,".to_owned(), |attempt| {
            let tick = millis(attempt.tick);
            format!("{tick},{},{}", attempt.number, millis(attempt.started_at))
        });
        let success = self.success.map_or(",".to_owned(), |success| {
            format!("{},{}", millis(success.tick), millis(success.finished_at))
        });
        Owner::try_new(format!(
            "{VERSION},{revision},{id:016x},{adopted_at},{attempt},{success}"
        ))
    }

    /// Returns `true` if `holder` took the job's lock for the latest attempt, and hasn't finished.
    /// Hosts also take the lock to look at the record, but only after that attempt has started.
    #[must_use]
    pub fn is_running(&self, holder: Option<&Holder>) -> bool {
        let attempt = self.attempt.filter(|attempt| attempt.number > 0);
        let is_runner = |(attempt, holder): (RunAttempt, &Holder)| {
            holder.acquired_at() <= Some(attempt.started_at)
        };
        self.unfinished_tick().is_some() && attempt.zip(holder).is_some_and(is_runner)
    }

    /// Combines the record with the job's newest mark, which `holder` has set. Returns `None` if
    /// the mark is newer and not the schedule's own, as after a job has gone back to `once`.
    #[must_use]
    pub fn with_mark(mut self, mark: &Resource, holder: &Holder) -> Option<Self> {
        let is_marked = |tick: &SystemTime| mark.mark_tick() == Some(&format_tick(*tick));
        if let Some(tick) = self.unfinished_tick().filter(is_marked) {
            self.success = Some(RunSuccess::from_mark(tick));
        }
        let started_at = self.attempt.map(|attempt| attempt.started_at);
        let finished_at = self.success.map(|success| success.finished_at);
        let changed_at = started_at.max(finished_at).max(Some(self.adopted_at));
        let is_own = self.success.is_some_and(|success| is_marked(&success.tick));
        (is_own || holder.acquired_at() <= changed_at).then_some(self)
    }

    /// Returns the tick of the latest attempt, unless it has succeeded.
    #[must_use]
    pub fn unfinished_tick(&self) -> Option<SystemTime> {
        let tick = self.attempt?.tick;
        (self.success.map(|success| success.tick) != Some(tick)).then_some(tick)
    }

    /// Returns this record with the revision that it needs in order to replace `previous`, and at
    /// least `floor`.
    pub(super) fn replacing(self, previous: Option<Self>, floor: SystemTime) -> Self {
        let next = previous.map(|previous| previous.revision + Duration::from_millis(1));
        let revision = next.map_or(floor, |next| next.max(floor));
        Self { revision, ..self }
    }
}

fn millis(time: SystemTime) -> u128 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_millis()
}

/// Parses a time. The result is before the year 10000, so adding to it can't overflow.
fn parse_time(millis: &str) -> Option<SystemTime> {
    let time = Timestamp::from_millisecond(millis.parse().ok()?).ok()?;
    time.try_into().ok()
}

const VERSION: &str = "v1";

#[cfg(test)]
mod tests {
    use super::*;

    fn time(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(millis)
    }

    /// Every later release must read these labels.
    #[test]
    fn format_is_stable() {
        let adopted = ScheduleRecord {
            revision: time(1),
            id: 0xab,
            adopted_at: time(2),
            attempt: None,
            success: None,
        };
        let complete = ScheduleRecord {
            attempt: Some(RunAttempt {
                tick: time(3000),
                number: 4,
                started_at: time(3005),
            }),
            success: Some(RunSuccess {
                tick: time(1000),
                finished_at: time(1006),
            }),
            ..adopted
        };
        for (record, label) in [
            (adopted, "v1,1,00000000000000ab,2,,,,,"),
            (complete, "v1,1,00000000000000ab,2,3000,4,3005,1000,1006"),
        ] {
            assert_eq!(record.to_label().unwrap().as_str(), label);
            assert_eq!(ScheduleRecord::from_label(label), Some(record));
        }
    }

    #[test]
    fn largest_record_fits_in_a_label() {
        let end = Timestamp::MAX.as_second() * 1000;
        let label = format!(
            "v1,{end},ffffffffffffffff,{end},{end},{},{end},{end},{end}",
            u32::MAX
        );
        assert_eq!(
            ScheduleRecord::from_label(&label)
                .unwrap()
                .to_label()
                .unwrap()
                .as_str(),
            label
        );
    }

    #[test]
    fn trailing_fields_are_ignored() {
        for label in ["v1,1,ab,2,,,,,", "v1,1,ab,2,3000,4,3005,1000,1006"] {
            let record = ScheduleRecord::from_label(label).unwrap();
            let longer = format!("{label},later,");
            assert_eq!(ScheduleRecord::from_label(&longer), Some(record));
        }
    }

    #[test]
    fn unknown_formats_are_rejected() {
        for label in [
            "v2,1,ab,2,,,,,",
            "v1,1,ab,2,,,,",
            "v1,1,ab,2,3000,,3005,,",
            "v1,1,ab,999999999999999999,,,,,",
            "host-1",
        ] {
            assert_eq!(ScheduleRecord::from_label(label), None, "{label}");
        }
    }
}
