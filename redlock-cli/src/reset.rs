//! The `reset` subcommand, which forcibly removes a lock's underlying keys.

mod schedule;

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use redlock_core::ResetScope;
use redlocks::{
    Redlock,
    admin::{self, Holder, HumanDuration, KeyState, ListedLock, LockState, Part, Status},
    node::{NodeError, Resource, Token},
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    admin::{inspect_parts, is_name_rejected, redlock},
    args::{Common, Reset},
    outcome::{ExitCode, MAX_MESSAGE_LEN, Outcome, single_line},
    overview::{for_tick, has_foreign_key},
    schedule::read as read_record,
};

pub(crate) async fn reset(common: &Common, args: &Reset) -> Result<Outcome, Outcome> {
    let redlock = redlock(common)?;
    let name = Resource::new(&*args.name).map_err(Outcome::usage)?;
    let (Ok(outcome) | Err(outcome)) = if args.attempts {
        clear_attempts(&redlock, &name).await
    } else if args.last_run {
        clear_last_run(&redlock, &name).await
    } else {
        reset_name(&redlock, &name, args).await
    };
    Ok(outcome.detail("resource", &*args.name))
}

/// Resets the lock with this name or, if there is none, the semaphore, reader-writer lock or cache
/// computation.
async fn reset_name(redlock: &Redlock, name: &Resource, args: &Reset) -> Result<Outcome, Outcome> {
    let status = redlock.inspect(name).await?;
    let is_ignored = has_foreign_key(&status) && !args.foreign;
    if !is_ignored && keys(&status).next().is_some() {
        let reset = redlock.reset(name).await?;
        return Ok(summarize(redlock, &reset.to_string(), &[reset]));
    }
    if !is_name_rejected(redlock, &status).await? {
        ensure_quorum(&status)?;
    }

    let mut permits = inspect_parts(redlock, &status).await?;
    permits.iter().try_for_each(ensure_quorum)?;
    // Leave gates alone. A gate belongs to a waiter, and expires within seconds if the waiter dies.
    permits.retain(|part| {
        matches!(
            part.resource().as_part(),
            Some((_, Part::Permit(_) | Part::Reader(_) | Part::Compute))
        ) && keys(part).next().is_some()
    });
    if permits.is_empty() && is_ignored {
        return Err(Outcome::new(ExitCode::NOT_HELD, "foreign").message(format!(
            "{name:?} may not belong to redlocks: use --foreign to delete it anyway"
        )));
    }
    if permits.is_empty() {
        ensure_quorum(&status)?;
        return Err(not_held(format!(
            "{name:?} is not held: to rerun a scheduled job, see --attempts and --last-run in \
             `redlock reset --help`"
        )));
    }
    let resets: Vec<_> = stream::iter(&permits)
        .map(|permit| redlock.reset(permit.resource()))
        .buffered(MAX_CONCURRENT_RESETS)
        .try_collect()
        .await?;
    let mut holders: Vec<_> = permits
        .iter()
        .filter_map(|permit| permit.holder()?.name())
        .collect();
    holders.sort_unstable();
    holders.dedup();
    let mut text = format!("reset {name:?}: removed every holder's lock");
    if !holders.is_empty() {
        text += &format!(" ({})", holders.join(", "));
    }
    Ok(summarize(redlock, &text, &resets))
}

/// Forgets the attempts of a schedule's tick that hasn't succeeded.
async fn clear_attempts(redlock: &Redlock, name: &Resource) -> Result<Outcome, Outcome> {
    let record = redlock.stored_schedule(name)?.record().await?;
    let record = record.ok_or_else(|| not_held(format!("{name:?} is not a schedule")))?;
    schedule::reset(redlock, name, record, ResetScope::Unfinished).await
}

/// Forgets a job's last success, going by its schedule's record or its most recent mark, whichever
/// is newer.
async fn clear_last_run(redlock: &Redlock, name: &Resource) -> Result<Outcome, Outcome> {
    let mut mark = None;
    let search = find_newest_mark(redlock, name, &mut mark);
    let mut record = None;
    if read_record(redlock, name).await?.is_none() {
        search.await?;
    } else {
        // A schedule depends on neither the permission nor the time to search all keys.
        let _ = timeout(MARK_SEARCH_TIMEOUT, search).await;
        // A tick may have finished in the meantime.
        record = read_record(redlock, name).await?;
    }
    if let Some(mark) = &mark
        && let Some(holder) = mark.holder()
    {
        record = record.and_then(|record| record.with_mark(mark.resource(), holder));
    }
    if let Some(record) = record {
        return schedule::reset(redlock, name, record, ResetScope::Any).await;
    }
    let mark = mark.ok_or_else(|| not_held(format!("no run is recorded for {name:?}")))?;
    let reset = redlock.clear_mark(mark.resource()).await?;
    let run = match mark.holder().and_then(Holder::held_for) {
        Some(elapsed) => format!("the run that completed {} ago", HumanDuration(elapsed)),
        None => "the last run".to_owned(),
    };
    let tick = for_tick(mark.resource());
    let text = format!("reset {name:?}: cleared {run}{tick}, so the job can run again");
    Ok(summarize(redlock, &text, &[reset]).detail("tick", mark.resource().mark_tick()))
}

/// Searches for a job's marks, and keeps the most recent one so far in `newest`.
async fn find_newest_mark(
    redlock: &Redlock,
    name: &Resource,
    newest: &mut Option<ListedLock>,
) -> Result<(), Outcome> {
    let age = |mark: &ListedLock| {
        (
            mark.holder().and_then(Holder::acquired_at),
            mark.remaining(),
        )
    };
    let mut marks = redlock.list(name.mark_prefix())?;
    while let Some(mark) = marks
        .try_next()
        .await
        .map_err(|error| node_failed(&error))?
    {
        *newest = newest.take().into_iter().chain([mark]).max_by_key(age);
    }
    Ok(())
}

fn node_failed(error: &NodeError) -> Outcome {
    no_quorum(format!("all nodes must respond to clear a run: {error}"))
}

/// Returns the key's state on each node that stores it.
fn keys(status: &Status) -> impl Iterator<Item = &KeyState> {
    let responses = status
        .nodes()
        .iter()
        .filter_map(|node| node.response().ok());
    responses.filter(|key| **key != KeyState::Free)
}

fn ensure_quorum(status: &Status) -> Result<(), Outcome> {
    match status.state() {
        LockState::Unknown => Err(no_quorum(status)),
        _ => Ok(()),
    }
}

/// Combines the resets into one outcome, which prints `success` if at least one key was removed and
/// every reset reached a quorum.
fn summarize(redlock: &Redlock, success: &str, resets: &[admin::Reset]) -> Outcome {
    let has_failed = |reset: &&admin::Reset| {
        let responded = reset.nodes().iter().filter(|node| node.response().is_ok());
        responded.count() < redlock.quorum().majority()
    };
    let outcome = if let Some(failed) = resets.iter().find(has_failed) {
        no_quorum(failed)
    } else if resets.iter().all(|reset| reset.removed() == 0) {
        not_held("the lock was no longer held")
    } else {
        Outcome::new(ExitCode::SUCCESS, "reset").output(single_line(success, MAX_MESSAGE_LEN))
    };
    let nodes = resets
        .iter()
        .flat_map(admin::Reset::nodes)
        .map(|node| match node.response() {
            Ok(token) => json!({
                "node": node.label(),
                "removed": token.is_some(),
                "owner": token.as_ref().and_then(Token::owner),
            }),
            Err(error) => {
                json!({"node": node.label(), "removed": null, "error": error.to_string()})
            }
        });
    outcome.detail("nodes", nodes.collect::<Value>())
}

fn not_held(message: impl ToString) -> Outcome {
    Outcome::new(ExitCode::NOT_HELD, "not_held").message(message)
}

fn no_quorum(message: impl ToString) -> Outcome {
    Outcome::new(ExitCode::NO_QUORUM, "no_quorum").message(message)
}

/// The node timeout includes waiting for a connection, so resetting all of a large semaphore's
/// permits concurrently would time out on a slow link. This limit still covers all of a writer's
/// keys in one batch.
const MAX_CONCURRENT_RESETS: usize = Part::READERS;

/// How long to look for a mark that is newer than a schedule's record.
const MARK_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
