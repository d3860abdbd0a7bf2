//! `reset --attempts` and `reset --last-run` for a schedule, which change its record.

use redlock_core::{ResetScope, ScheduleRecord, format_tick};
use redlocks::{Redlock, node::Resource, recipes::RetryOutcome};

use super::not_held;
use crate::{
    nodes::wait_for_slow_nodes,
    outcome::{ExitCode, MAX_MESSAGE_LEN, Outcome, single_line},
};

/// Gives the record's failed tick fresh attempts or, with [`ResetScope::Any`], its last success.
pub(super) async fn reset(
    redlock: &Redlock,
    name: &Resource,
    record: ScheduleRecord,
    scope: ResetScope,
) -> Result<Outcome, Outcome> {
    let result = redlock
        .stored_schedule(name)?
        .reset_recorded(record, scope)
        .await;
    wait_for_slow_nodes(redlock).await;
    let (cleared, nothing_to_clear) = match scope {
        ResetScope::Unfinished => ("attempts", format!("no tick of {name:?} has failed")),
        ResetScope::Any => ("success", format!("no run is recorded for {name:?}")),
    };
    match result? {
        Some((tick, RetryOutcome::Due)) => {
            let tick = format_tick(tick);
            let text = format!(
                "reset {name:?}: cleared the {cleared} of tick {tick}, so it can run again \
                 until the next one is due"
            );
            let outcome = Outcome::new(ExitCode::SUCCESS, "reset").detail("tick", tick);
            Ok(outcome.output(single_line(&text, MAX_MESSAGE_LEN)))
        }
        Some((_, RetryOutcome::Running)) => {
            let message = format!("{name:?} is running: try again once it has finished");
            Err(Outcome::new(ExitCode::NOT_HELD, "held").message(message))
        }
        Some((_, RetryOutcome::TooLate)) => Err(not_held(format!(
            "the last success of {name:?} can't run again, because a later tick has failed: \
             use --attempts to rerun that one"
        ))),
        _ => Err(not_held(nothing_to_clear)),
    }
}
