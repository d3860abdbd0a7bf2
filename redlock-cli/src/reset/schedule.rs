//! `reset --attempts` and `reset --last-run` for a schedule, which change its record.

use redlock_core::{RecordEdit, ScheduleRecord};
use redlocks::{Guard, Redlock, node::Resource};

use super::{not_held, remove_mark};
use crate::{
    nodes::wait_for_slow_nodes,
    outcome::{ExitCode, MAX_MESSAGE_LEN, Outcome, single_line},
    overview::StoredKeys,
    schedule::{format_time, inspect_record},
};

/// Returns `true` if the name belongs to a schedule.
pub(super) async fn exists(redlock: &Redlock, name: &Resource) -> Result<bool, Outcome> {
    let mut keys = StoredKeys::default();
    for key in inspect_record(redlock, name).await? {
        keys.add_inspected(&key);
    }
    Ok(keys.record().is_some())
}

/// Forgets the attempts of a tick that hasn't succeeded.
pub(super) async fn clear_attempts(redlock: &Redlock, name: &Resource) -> Result<Outcome, Outcome> {
    edit(redlock, name, async |record| {
        let succeeded = record.success.map(|success| success.tick);
        let failed = record.attempt.as_mut();
        let failed = failed.filter(|attempt| Some(attempt.tick) != succeeded);
        let attempt = failed.ok_or_else(|| not_held(format!("no tick of {name:?} has failed")))?;
        attempt.number = 0;
        Ok(("attempts", format_time(attempt.tick)))
    })
    .await
}

/// Forgets the last success, along with its mark and attempts.
pub(super) async fn clear_success(redlock: &Redlock, name: &Resource) -> Result<Outcome, Outcome> {
    edit(redlock, name, async |record| {
        let success = record.success.take();
        let success =
            success.ok_or_else(|| not_held(format!("no run is recorded for {name:?}")))?;
        if record.attempt.is_some_and(|it| it.tick > success.tick) {
            return Err(not_held(format!(
                "the last success of {name:?} can't run again, because a later tick has failed: \
                 use --attempts to rerun that one"
            )));
        }
        if let Some(attempt) = record.attempt.as_mut().filter(|it| it.tick == success.tick) {
            attempt.number = 0;
        }
        // The mark goes first, because a host that finds one puts the success back in the record.
        let tick = format_time(success.tick);
        let _ = remove_mark(redlock, name.tick_mark(&tick)).await?;
        Ok(("success", tick))
    })
    .await
}

/// Changes the record under the job's lock. `change` returns what it has cleared, and for which
/// tick.
async fn edit(
    redlock: &Redlock,
    name: &Resource,
    change: impl AsyncFnOnce(&mut ScheduleRecord) -> Result<(&'static str, String), Outcome>,
) -> Result<Outcome, Outcome> {
    let Some(guard) = redlock.lock(name).try_acquire().await? else {
        let message = format!("{name:?} is running: try again once it has finished");
        return Err(Outcome::new(ExitCode::NOT_HELD, "held").message(message));
    };
    let result = async {
        let mut edit = read(redlock, &guard).await?;
        let cleared = change(&mut edit.record).await?;
        edit.commit().await?;
        Ok::<_, Outcome>(cleared)
    };
    let result = result.await;
    guard.release().await;
    wait_for_slow_nodes(redlock).await;
    let (what, tick) = result?;
    let text = format!(
        "reset {name:?}: cleared the {what} of tick {tick}, so it can run again \
         until the next one is due"
    );
    let outcome = Outcome::new(ExitCode::SUCCESS, "reset").detail("tick", tick);
    Ok(outcome.output(single_line(&text, MAX_MESSAGE_LEN)))
}

async fn read<'a>(redlock: &'a Redlock, guard: &'a Guard) -> Result<RecordEdit<'a>, Outcome> {
    let edit = redlock.edit_schedule(guard).await?;
    edit.ok_or_else(|| not_held(format!("{:?} is not a schedule", guard.resource())))
}
