//! Turns a cron expression and a time zone into ticks.

use std::{
    iter,
    time::{Duration, SystemTime},
};

use croner::{
    Cron, CronError,
    parser::{CronParser, FixedTimeRule, Year},
};
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};
use sha1_smol::Sha1;

use crate::types::{
    ConfigError,
    input::{Quoted, trim},
};

/// The times at which a schedule fires.
#[derive(Clone, Debug)]
pub(super) struct Calendar {
    cron: Cron,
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
            cron: parse_expression(expression)?,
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
        let tick = self.search(now, |start| self.cron.find_previous_occurrence(start, true));
        let due = tick.zip(self.next_after(now));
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
        iter::successors(self.next_after(time), |tick| self.next_after(*tick))
    }

    fn next_after(&self, time: SystemTime) -> Option<SystemTime> {
        self.search(time, |start| self.cron.find_next_occurrence(start, false))
    }

    fn search(
        &self,
        from: SystemTime,
        find: impl FnOnce(&ZonedDateTime) -> Result<ZonedDateTime, CronError>,
    ) -> Option<SystemTime> {
        // With a fraction of a second, a backward search can return a future tick when the clocks
        // are about to go back.
        let second = Timestamp::try_from(from).ok()?.as_second();
        let start = Timestamp::from_second(second).ok()?;
        let found = find(&start.to_zoned_datetime(self.zone.clone())).ok()?;
        found.timestamp().try_into().ok()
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

/// Formats a tick as an RFC 3339 time in UTC. This names its mark, so it's a stored format.
pub(super) fn format_tick(tick: SystemTime) -> String {
    Timestamp::try_from(tick).unwrap_or_default().to_string()
}

fn parse_expression(expression: &str) -> Result<Cron, ConfigError> {
    let invalid = |problem: &str| {
        let expression = Quoted(expression);
        ConfigError::new(format!(
            "the cron expression {expression} is invalid: {problem}"
        ))
    };
    let parser = CronParser::builder()
        .year(Year::Disallowed)
        // By default, a list of hours such as `2,14` loses a run when the clocks go forward, and
        // gains one when they go back.
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    let cron = parser.parse(expression).map_err(|error| {
        let is_complete = matches!(expression.split_whitespace().count(), 5 | 6);
        if is_complete {
            invalid(error.to_string().trim_end_matches('.'))
        } else {
            invalid(
                "use five fields (minute, hour, day, month and weekday), six with the second \
                 first, or one of @hourly, @daily, @weekly, @monthly and @yearly",
            )
        }
    })?;
    if has_ambiguous_days(&cron) {
        return Err(invalid(
            "cron implementations disagree on a step like */2 when both day fields are \
             restricted, so write it as a range like 1-31/2 to run when either field matches",
        ));
    }
    Ok(cron)
}

/// Returns `true` if Vixie cron would require both day fields to match, but `croner` only one.
fn has_ambiguous_days(cron: &Cron) -> bool {
    let pattern = &cron.pattern;
    let fields: Vec<_> = pattern.as_str().split_whitespace().collect();
    let [.., day, _, weekday] = fields[..] else {
        return false;
    };
    !pattern.is_dom_wildcard()
        && !pattern.is_dow_wildcard()
        && !pattern.matches_dom_and_dow()
        && (day.starts_with('*') || weekday.starts_with('*'))
}

fn parse_zone(name: &str) -> Result<TimeZone, ConfigError> {
    // These files in the system's database differ from host to host.
    let is_local = ["localtime", "posixrules"].contains(&&*name.to_ascii_lowercase());
    let zone = TimeZone::get(name).ok();
    let zone = zone.filter(|zone| !zone.is_unknown() && !is_local);
    zone.ok_or_else(|| {
        ConfigError::new(format!(
            "the time zone {} is unknown: use an IANA name such as Europe/Berlin or UTC",
            Quoted(name)
        ))
    })
}

#[cfg(test)]
mod tests;
