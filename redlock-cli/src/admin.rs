//! `status`, `list` and `reset`: locks of other clients.

use std::{collections::BTreeMap, time::Duration};

use futures::StreamExt;
use redlocks::{
    Redlock,
    admin::{KeyState, LockState},
    node::{Resource, Token},
    settings::Quorum,
};
use serde_json::{Value, json};

use crate::{
    args::{Common, List, Reset, Status},
    duration::{as_millis, display},
    nodes::{builder, default_ttl},
    outcome::{ExitCode, MAX_MESSAGE, Outcome, single_line},
};

pub(crate) async fn status(common: &Common, args: &Status) -> Result<Outcome, Outcome> {
    let status = redlock(common)?.inspect(&args.name).await?;
    let line = || single_line(&status.to_string(), MAX_MESSAGE);
    let outcome = match status.state() {
        LockState::Held { .. } => Outcome::new(ExitCode::DONE, "held").output(line()),
        LockState::Free => Outcome::new(ExitCode::NOT_HELD, "free").output(line()),
        LockState::Reserved => Outcome::new(ExitCode::NOT_HELD, "reserved").output(line()),
        LockState::Split => Outcome::new(ExitCode::NOT_HELD, "split").output(line()),
        LockState::Unknown => Outcome::new(ExitCode::NO_QUORUM, "no_quorum").message(&status),
    };
    let nodes = status.nodes().iter().map(|node| match node.answer() {
        Ok(KeyState::Free) => json!({"node": node.label(), "answer": "free"}),
        Ok(KeyState::Reserved(_)) => json!({"node": node.label(), "answer": "reserved"}),
        Ok(KeyState::Held { token, remaining }) => json!({
            "node": node.label(),
            "answer": "held",
            "owner": token.owner(),
            "remaining_ms": remaining.map(as_millis),
        }),
        Err(error) => json!({"node": node.label(), "answer": "failed", "error": error.to_string()}),
    });
    Ok(outcome
        .detail("resource", &*args.name)
        .detail("owner", status.owner())
        .detail("remaining_ms", status.remaining().map(as_millis))
        .detail("waiting", status.waiting())
        .detail("nodes", nodes.collect::<Value>()))
}

pub(crate) async fn list(common: &Common, args: &List) -> Result<Outcome, Outcome> {
    let redlock = redlock(common)?;
    let quorum = redlock.quorum();
    let mut listed = redlock.list(&*args.prefix)?;
    let (mut locks, mut errors) = (BTreeMap::<_, NodeHolders>::new(), Vec::new());
    let mut sizes = BTreeMap::<_, usize>::new();
    let mut queues = BTreeMap::<_, usize>::new();
    while let Some(lock) = listed.next().await {
        match lock {
            Ok(lock) => {
                let size = sizes.entry(lock.label().to_owned()).or_default();
                *size +=
                    lock.resource().as_str().len() + lock.token().as_bytes().len() + ENTRY_SIZE;
                if *size > LARGEST_LISTING {
                    let label = lock.label();
                    return Err(Outcome::failed(format!(
                        "{label} has too many locks to list: use a longer prefix"
                    )));
                }
                if lock.waiting() > 0 {
                    let longest = queues.entry(lock.resource().clone()).or_default();
                    *longest = lock.waiting().max(*longest);
                }
                // A node may list the same lock twice.
                let nodes = locks.entry((lock.resource().clone(), lock.token().clone()));
                nodes
                    .or_default()
                    .insert(lock.label().to_owned(), lock.remaining());
            }
            Err(error) => errors.push(error.to_string()),
        }
    }
    let min_nodes = if args.all { 1 } else { quorum.majority() };
    locks.retain(|_, nodes| nodes.len() >= min_nodes);
    let waiting = |resource| queues.get(resource).copied().unwrap_or(0);
    let details = locks.iter().map(|((resource, token), nodes)| {
        json!({
            "resource": resource.as_str(),
            "owner": token.owner(),
            "remaining_ms": remaining(nodes, quorum).map(as_millis),
            "waiting": waiting(resource),
            "nodes": nodes.keys().collect::<Vec<_>>(),
        })
    });
    let details: Value = details.collect();
    let lines = locks
        .iter()
        .map(|((resource, token), nodes)| line(resource, token, nodes, quorum, waiting(resource)));
    let lines: Vec<_> = lines.collect();
    let (exit_code, name) = if quorum.nodes().saturating_sub(errors.len()) >= quorum.majority() {
        (ExitCode::DONE, "listed")
    } else {
        (ExitCode::NO_QUORUM, "no_quorum")
    };
    let outcome = Outcome::new(exit_code, name)
        .output(lines.join("\n"))
        .detail("locks", details);
    Ok(if errors.is_empty() {
        outcome
    } else {
        outcome.message(errors.join("; "))
    })
}

pub(crate) async fn reset(common: &Common, args: &Reset) -> Result<Outcome, Outcome> {
    let redlock = redlock(common)?;
    let reset = redlock.reset(&args.name).await?;
    let answered = reset
        .nodes()
        .iter()
        .filter(|node| node.answer().is_ok())
        .count();
    let outcome = if answered < redlock.quorum().majority() {
        Outcome::new(ExitCode::NO_QUORUM, "no_quorum").message(&reset)
    } else if reset.removed() == 0 {
        Outcome::new(ExitCode::NOT_HELD, "not_held").message(&reset)
    } else {
        Outcome::new(ExitCode::DONE, "reset").output(single_line(&reset.to_string(), MAX_MESSAGE))
    };
    let nodes = reset.nodes().iter().map(|node| match node.answer() {
        Ok(token) => json!({
            "node": node.label(),
            "removed": token.is_some(),
            "owner": token.as_ref().and_then(Token::owner),
        }),
        Err(error) => json!({"node": node.label(), "removed": null, "error": error.to_string()}),
    });
    Ok(outcome
        .detail("resource", &*args.name)
        .detail("nodes", nodes.collect::<Value>()))
}

fn redlock(common: &Common) -> Result<Redlock, Outcome> {
    builder(common, default_ttl(common))?
        .build()
        .map_err(Outcome::usage)
}

/// The labels of the nodes that store a lock, with its remaining time there.
type NodeHolders = BTreeMap<String, Option<Duration>>;

/// How much longer a majority of the nodes stores the lock. `None` if too few nodes returned a
/// time.
fn remaining(nodes: &NodeHolders, quorum: Quorum) -> Option<Duration> {
    let mut times: Vec<_> = nodes.values().flatten().copied().collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times.get(quorum.majority().saturating_sub(1)).copied()
}

/// The columns of one lock: name, owner, remaining time, number of nodes, number of waiting
/// processes.
fn line(
    resource: &Resource,
    token: &Token,
    nodes: &NodeHolders,
    quorum: Quorum,
    waiting: usize,
) -> String {
    let remaining = remaining(nodes, quorum).map_or_else(|| "-".to_owned(), display);
    let (owner, count) = (token.owner().unwrap_or("-"), nodes.len());
    // A name may contain line breaks and escape sequences.
    let name = resource.as_str().escape_debug();
    format!(
        "{name}\t{owner}\t{remaining}\t{count}/{} nodes\t{waiting} waiting",
        quorum.nodes()
    )
}

/// How many bytes `list` keeps for one node: about 400,000 locks. A faulty server could send locks
/// forever.
const LARGEST_LISTING: usize = 256 << 20;

/// The estimated memory for a listed lock, without its name and token.
const ENTRY_SIZE: usize = 600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_is_that_of_a_majority() {
        let quorum = Quorum::of(3).unwrap();
        let nodes = |times: &[Option<u64>]| -> NodeHolders {
            let times = times.iter().map(|time| time.map(Duration::from_secs));
            times
                .enumerate()
                .map(|(node, time)| (node.to_string(), time))
                .collect()
        };
        let remaining = |times: &[Option<u64>]| remaining(&nodes(times), quorum);
        assert_eq!(
            remaining(&[Some(1), Some(3), Some(2)]),
            Some(Duration::from_secs(2))
        );
        assert_eq!(remaining(&[Some(1), None]), None);
        let token = Token::from_bytes(*b"t").unwrap();
        let resource = Resource::new("a\n\u{1b}").unwrap();
        let line = line(&resource, &token, &nodes(&[Some(1), Some(3)]), quorum, 4);
        assert_eq!(line, "a\\n\\u{1b}\t-\t1s\t2/3 nodes\t4 waiting");
    }
}
