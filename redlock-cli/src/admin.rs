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
    let Listing {
        mut locks,
        queues,
        errors,
    } = Listing::read(&redlock, &args.prefix).await?;
    let min_nodes = if args.all { 1 } else { quorum.majority() };
    locks.retain(|_, nodes| nodes.len() >= min_nodes);

    let mut lines = Vec::new();
    let mut details = Vec::new();
    for ((resource, token), nodes) in &locks {
        let waiting = queues.get(resource).copied().unwrap_or(0);
        lines.push(line(resource, token, nodes, quorum, waiting));
        details.push(json!({
            "resource": resource.as_str(),
            "owner": token.owner(),
            "remaining_ms": remaining(nodes, quorum).map(as_millis),
            "waiting": waiting,
            "nodes": nodes.keys().collect::<Vec<_>>(),
        }));
    }

    let answered = quorum.nodes().saturating_sub(errors.len());
    let mut outcome = if answered >= quorum.majority() {
        Outcome::new(ExitCode::DONE, "listed")
    } else {
        Outcome::new(ExitCode::NO_QUORUM, "no_quorum")
    };
    outcome = outcome.output(lines.join("\n")).detail("locks", details);
    if !errors.is_empty() {
        outcome = outcome.message(errors.join("; "));
    }
    Ok(outcome)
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

/// The locks that the nodes have listed.
#[derive(Default)]
struct Listing {
    locks: BTreeMap<(Resource, Token), NodeHolders>,
    /// The longest queue of each resource that has waiters.
    queues: BTreeMap<Resource, usize>,
    /// The errors of the nodes that could not list all their locks.
    errors: Vec<String>,
}

impl Listing {
    async fn read(redlock: &Redlock, prefix: &str) -> Result<Self, Outcome> {
        let mut listing = Self::default();
        let mut bytes_by_node = BTreeMap::<String, usize>::new();
        let mut listed = redlock.list(prefix)?;
        while let Some(lock) = listed.next().await {
            let lock = match lock {
                Ok(lock) => lock,
                Err(error) => {
                    listing.errors.push(error.to_string());
                    continue;
                }
            };
            let label = lock.label();
            let bytes = bytes_by_node.entry(label.to_owned()).or_default();
            *bytes += lock.resource().as_str().len() + lock.token().as_bytes().len() + ENTRY_SIZE;
            if *bytes > LARGEST_LISTING {
                return Err(Outcome::failed(format!(
                    "{label} has too many locks to list: use a longer prefix"
                )));
            }
            if lock.waiting() > 0 {
                let longest = listing.queues.entry(lock.resource().clone()).or_default();
                *longest = lock.waiting().max(*longest);
            }
            // A node may list the same lock twice.
            let key = (lock.resource().clone(), lock.token().clone());
            let nodes = listing.locks.entry(key).or_default();
            nodes.insert(label.to_owned(), lock.remaining());
        }
        Ok(listing)
    }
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
    let owner = token.owner().unwrap_or("-");
    let count = nodes.len();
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
