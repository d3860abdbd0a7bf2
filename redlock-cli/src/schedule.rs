//! Reads and describes a schedule's record, for `status`, `list` and `reset`.

use std::time::{SystemTime, UNIX_EPOCH};

use futures::future::try_join_all;
use redlock_core::ScheduleRecord;
use redlocks::{
    Error, Redlock,
    admin::{HumanDuration, Part, Status},
    node::Resource,
};
use serde_json::{Value, json};

use crate::duration::as_millis;

/// Inspects the two keys in which a schedule with this name would store its record.
pub(crate) async fn inspect_record(
    redlock: &Redlock,
    name: &Resource,
) -> Result<Vec<Status>, Error> {
    let keys = [0, 1].map(|index| Part::Record(index).resource(redlock.key_prefix(), name));
    try_join_all(keys.iter().map(|key| redlock.inspect(key))).await
}

/// Describes the last success and the latest attempt.
pub(crate) fn describe(record: &ScheduleRecord) -> String {
    let success = match record.success {
        Some(success) => format!(
            "last run succeeded {} for tick {}",
            ago(success.finished_at),
            format_time(success.tick)
        ),
        None => format!(
            "no run has succeeded since the schedule was adopted {}",
            ago(record.adopted_at)
        ),
    };
    let Some(attempt) = record.attempt else {
        return success;
    };
    let tick = format_time(attempt.tick);
    match attempt.number {
        0 => format!("{success}, the attempts for tick {tick} were reset"),
        number => format!(
            "{success}, attempt {number} for tick {tick} started {}",
            ago(attempt.started_at)
        ),
    }
}

pub(crate) fn to_json(record: &ScheduleRecord) -> Value {
    let success = record.success.map(|success| {
        json!({
            "tick": format_time(success.tick),
            "finished_at_ms": unix_millis(success.finished_at),
        })
    });
    let attempt = record.attempt.map(|attempt| {
        json!({
            "tick": format_time(attempt.tick),
            "number": attempt.number,
            "started_at_ms": unix_millis(attempt.started_at),
        })
    });
    json!({
        "adopted_at_ms": unix_millis(record.adopted_at),
        "last_success": success,
        "latest_attempt": attempt,
    })
}

/// Formats a time as ticks are formatted, in UTC and whole seconds.
pub(crate) fn format_time(time: SystemTime) -> String {
    let time = jiff::Timestamp::try_from(time).unwrap_or_default();
    format!("{time:.0}")
}

pub(crate) fn unix_millis(time: SystemTime) -> u64 {
    as_millis(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn ago(time: SystemTime) -> String {
    format!("{} ago", HumanDuration(time.elapsed().unwrap_or_default()))
}
