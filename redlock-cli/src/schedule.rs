//! Reads and describes a schedule's record, for `status`, `list` and `reset`.

use std::time::{SystemTime, UNIX_EPOCH};

use redlock_core::{ScheduleRecord, format_tick};
use redlocks::{
    Error, Redlock,
    admin::{Holder, HumanDuration},
    node::Resource,
};
use serde_json::{Value, json};

use crate::duration::as_millis;

/// Reads the record of a name that may not be a schedule, so the user needn't have access to it.
pub(crate) async fn read(
    redlock: &Redlock,
    name: &Resource,
) -> Result<Option<ScheduleRecord>, Error> {
    match redlock.stored_schedule(name)?.record().await {
        Err(error @ Error::Unavailable(_)) if !error.is_transient() => Ok(None),
        result => result,
    }
}

/// Describes the last success and the latest attempt. `holder` has the job's lock.
pub(crate) fn describe(record: &ScheduleRecord, holder: Option<&Holder>) -> String {
    let success = match record.success {
        Some(success) => format!(
            "last run succeeded {} for tick {}",
            ago(success.finished_at()),
            format_tick(success.tick())
        ),
        None => format!("adopted {}, no success is recorded", ago(record.adopted_at)),
    };
    let Some(attempt) = record
        .attempt
        .filter(|_| record.unfinished_tick().is_some())
    else {
        return success;
    };
    let tick = format_tick(attempt.tick());
    let started = ago(attempt.started_at());
    let state = if record.is_running(holder) {
        "is running"
    } else {
        "failed"
    };
    match attempt.number() {
        0 => format!("{success}, the attempts for tick {tick} were reset"),
        number => {
            format!("{success}, attempt {number} for tick {tick} {state} (started {started})")
        }
    }
}

pub(crate) fn to_json(record: &ScheduleRecord) -> Value {
    let success = record.success.map(|success| {
        json!({
            "tick": format_tick(success.tick()),
            "finished_at_ms": unix_millis(success.finished_at()),
        })
    });
    let attempt = record.attempt.map(|attempt| {
        json!({
            "tick": format_tick(attempt.tick()),
            "number": attempt.number(),
            "started_at_ms": unix_millis(attempt.started_at()),
        })
    });
    json!({
        "adopted_at_ms": unix_millis(record.adopted_at),
        "last_success": success,
        "latest_attempt": attempt,
    })
}

pub(crate) fn unix_millis(time: SystemTime) -> u64 {
    as_millis(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn ago(time: SystemTime) -> String {
    format!("{} ago", HumanDuration(time.elapsed().unwrap_or_default()))
}
