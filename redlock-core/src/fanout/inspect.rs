//! Reads the state of a lock from the nodes.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{join_all, ready},
    stream::FuturesUnordered,
};

use super::nodes::Nodes;
use crate::{
    node::{Capability, NodeError},
    outcome::{Error, NodeAnswer, Status},
    rules::{Drift, LockState},
    types::{KeyState, Resource, ResourceSet},
};

/// Requests the state of a lock from all nodes. Once a majority has answered and the state is
/// known, waits at most `time_for_others` for the remaining nodes.
pub(crate) async fn inspect(
    nodes: &Nodes,
    resource: Resource,
    drift: Drift,
    time_for_others: Duration,
) -> Result<Status, Error> {
    // The background task is not needed here, but starting it reports a missing runtime.
    nodes.background.start()?;
    let started = nodes.now();
    let resources = ResourceSet::from(&resource);
    let ask = |index: usize| {
        let answer = nodes[index].inspect(&resource);
        nodes
            .ask(index, Some(&resources), answer)
            .map(move |answer| (index, answer))
    };
    let calls: FuturesUnordered<_> = (0..nodes.count()).map(ask).collect();
    let mut state = LockState::Unknown;
    let mut answers = vec![None; nodes.count()];
    // Records each answer, and yields whether the state is known by then.
    let mut is_known = calls.map(|(index, answer)| {
        answers[index] = Some(answer);
        let keys: Vec<_> = answers.iter().map(|answer| answer.clone()?.ok()).collect();
        let age = nodes.now().since(started);
        state = LockState::of(nodes.quorum, &keys, age, drift);
        keys.iter().flatten().count() >= nodes.quorum.majority() && state.is_held().is_some()
    });
    is_known.by_ref().any(ready).await;
    let end = nodes.timer(nodes.now().after(time_for_others));
    is_known.take_until(end).for_each(|_| ready(())).await;
    let age = nodes.now().since(started);
    let node = |(label, answer): (&Arc<str>, Option<_>)| NodeAnswer {
        label: Arc::clone(label),
        answer: answer.unwrap_or_else(|| Err(NodeError::timed_out(Arc::clone(label), age))),
    };
    let holder = match &state {
        LockState::Held { token, .. } => Some(nodes.holder(token)),
        _ => None,
    };
    Ok(Status {
        resource,
        holder,
        state,
        waiting: 0,
        nodes: nodes.labels.iter().zip(answers).map(node).collect(),
    })
}

/// Returns the largest number of waiting processes on the nodes that have answered an inspection.
pub(crate) async fn count_waiting(nodes: &Nodes, status: &Status) -> usize {
    let resources = &ResourceSet::from(&status.resource);
    let count = |index: usize| async move {
        let node = &nodes[index];
        let key = status.nodes[index].answer().ok()?;
        if !node.info().supports(Capability::Queue) {
            return None;
        }
        let queued = node.queue_length(&status.resource);
        let queued = nodes.ask(index, Some(resources), queued).await.ok()?;
        let reserved = usize::from(matches!(key, KeyState::Reserved(_)));
        Some(queued.saturating_add(reserved))
    };
    let counts = join_all((0..nodes.count()).map(count)).await;
    counts.into_iter().flatten().max().unwrap_or(0)
}

/// Returns the keys of a resource on the first majority of nodes that answers, each with the index
/// of its node. `None` if too few do.
///
/// Unlike [`inspect`], this does not wait for a node that hangs if the others disagree.
pub(crate) async fn read_majority(
    nodes: &Nodes,
    resource: &Resource,
) -> Option<Vec<(usize, KeyState)>> {
    nodes.background.start().ok()?;
    let resources = ResourceSet::from(resource);
    let ask = |index| {
        let key = nodes.ask(index, Some(&resources), nodes[index].inspect(resource));
        key.map(move |key| Some((index, key.ok()?)))
    };
    let calls: FuturesUnordered<_> = (0..nodes.count()).map(ask).collect();
    let majority = nodes.quorum.majority();
    let keys: Vec<_> = calls.filter_map(ready).take(majority).collect().await;
    (keys.len() == majority).then_some(keys)
}

/// How long an inspection waits for the remaining nodes once the state of the lock is known.
pub(crate) const TIME_FOR_SLOW_NODES: Duration = Duration::from_millis(200);
