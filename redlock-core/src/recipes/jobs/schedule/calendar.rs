//! Turns a cron expression and a time zone into ticks.

use std::{
    iter,
    time::{Duration, SystemTime},
};

use croner::{Cron, CronError};
use jiff::{
    Timestamp, ZonedDateTime,
    tz::{TimeZone, TimeZoneDatabase},
};
use sha1_smol::Sha1;

use super::expression;
use crate::types::{
    ConfigError,
    input::{Quoted, trim},
};

/// The times at which a schedule fires.
#[derive(Clone, Debug)]
pub(super) struct Calendar {
    cron: Cron,
    /// The zone as it was at startup. Searches use its current rules.
    zone: TimeZone,
    /// The expression in upper case, with single spaces between its fields.
    expression: String,
}

/// The latest tick that is due, and the one that will replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) tick: SystemTime,
    pub(super) next: SystemTime,
}

impl Calendar {
    pub(super) fn new(expression: &str, zone: &str) -> Result<Self, ConfigError> {
        let expression = trim(expression);
        let fields: Vec<_> = expression.split_whitespace().collect();
        Ok(Self {
            cron: expression::parse(expression)?,
            zone: parse_zone(trim(zone))?,
            expression: fields.join(" ").to_ascii_uppercase(),
        })
    }

    /// Returns a hash of the expression and the zone. It's part of the stored record, so it must
    /// not depend on how a library normalizes the expression.
    pub(super) fn id(&self) -> u64 {
        let zone = self.zone.iana_name().unwrap_or_default();
        let text = format!("{} {}", self.expression, zone.to_ascii_uppercase());
        let [a, b, c, d, e, f, g, h, ..] = Sha1::from(text).digest().bytes();
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// Returns the ticks on either side of `now`.
    pub(super) fn due(&self, now: SystemTime) -> Result<Due, ConfigError> {
        let zone = self.current_zone();
        let previous = |start: &_| self.cron.find_previous_occurrence(start, true);
        let due = search(now, &zone, previous).zip(self.next_after(now, &zone));
        let due = due.map(|(tick, next)| Due { tick, next });
        due.filter(|due| due.contains(now)).ok_or_else(|| {
            ConfigError::new(format!(
                "the cron expression {} never fires: check that its day exists in its month",
                Quoted(&self.expression)
            ))
        })
    }

    /// Returns the ticks that follow `time`, in order.
    pub(super) fn ticks_after(&self, time: SystemTime) -> impl Iterator<Item = SystemTime> {
        let zone = self.current_zone();
        let first = self.next_after(time, &zone);
        iter::successors(first, move |tick| self.next_after(*tick, &zone))
    }

    /// Returns a tick's date in the schedule's zone, such as `2027-02-01`.
    pub(super) fn date(&self, tick: SystemTime) -> String {
        let tick = Timestamp::try_from(tick).unwrap_or_default();
        tick.to_zoned_datetime(self.current_zone())
            .date()
            .to_string()
    }

    fn next_after(&self, time: SystemTime, zone: &TimeZone) -> Option<SystemTime> {
        search(time, zone, |start| {
            self.cron.find_next_occurrence(start, false)
        })
    }

    /// Looks the zone up again, so that an update of the system's database doesn't leave this
    /// process with different ticks from one that has restarted. `jiff` caches the result.
    fn current_zone(&self) -> TimeZone {
        let zone = self.zone.iana_name().and_then(find_zone);
        zone.unwrap_or_else(|| self.zone.clone())
    }
}

impl Due {
    /// Returns `true` if this is the latest due tick at `time`.
    pub(super) fn contains(self, time: SystemTime) -> bool {
        (self.tick..self.next).contains(&time)
    }

    /// Returns the time between the two ticks.
    pub(super) fn interval(self) -> Duration {
        self.next.duration_since(self.tick).unwrap_or_default()
    }
}

/// Formats a time in RFC 3339, in UTC and whole seconds. This names a tick's mark, so it's a stored
/// format.
#[must_use]
pub fn format_tick(tick: SystemTime) -> String {
    format!("{:.0}", Timestamp::try_from(tick).unwrap_or_default())
}

fn search(
    from: SystemTime,
    zone: &TimeZone,
    find: impl FnOnce(&ZonedDateTime) -> Result<ZonedDateTime, CronError>,
) -> Option<SystemTime> {
    // With a fraction of a second, a backward search can return a future tick when the clocks are
    // about to go back.
    let second = Timestamp::try_from(from).ok()?.as_second();
    let start = Timestamp::from_second(second).ok()?;
    let found = find(&start.to_zoned_datetime(zone.clone())).ok()?;
    found.timestamp().try_into().ok()
}

fn parse_zone(name: &str) -> Result<TimeZone, ConfigError> {
    let invalid =
        |problem: &str| ConfigError::new(format!("the time zone {} {problem}", Quoted(name)));
    let zone = match &*name.to_ascii_uppercase() {
        "EST" => {
            return Err(invalid(
                "has no daylight saving time: use America/New_York, or Etc/GMT+5 for a fixed offset",
            ));
        }
        "MST" => {
            return Err(invalid(
                "has no daylight saving time: use America/Denver, or America/Phoenix for Arizona",
            ));
        }
        // These files in the system's database differ from host to host.
        "LOCALTIME" | "POSIXRULES" => None,
        _ => find_zone(name),
    };
    zone.ok_or_else(|| invalid("is unknown: use an IANA name such as Europe/Berlin or UTC"))
}

fn find_zone(name: &str) -> Option<TimeZone> {
    // Some systems leave out older names, such as US/Eastern.
    let zone = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    zone.ok().filter(|zone| !zone.is_unknown())
}

#[cfg(test)]
mod tests;
