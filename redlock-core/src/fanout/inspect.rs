//! Reads the state of a lock from the nodes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, join_all, ready},
    stream::{self, FuturesUnordered},
};

use super::{
    admission::{Outage, Priority, Slot},
    nodes::Nodes,
};
use crate::{
    node::{Capability, LockNode, NodeError},
    outcome::{Error, NodeAnswer, Status},
    rules::{Drift, LockState},
    types::{KeyState, Resource, ResourceSet},
};

/// Requests the state of a lock from all nodes. Once a majority has answered and the state is
/// known, waits at most `time_for_others` for the remaining nodes.
pub(crate) async fn inspect(
    nodes: &Arc<Nodes>,
    resource: Resource,
    drift: Drift,
    time_for_others: Duration,
    priority: Priority,
) -> Result<Status, Error> {
    let read = move |nodes: Arc<Nodes>, slot| async move {
        read_status(&nodes, resource, drift, time_for_others, slot).await
    };
    admitted(nodes, priority, read).await
}

async fn read_status(
    nodes: &Nodes,
    resource: Resource,
    drift: Drift,
    time_for_others: Duration,
    slot: Result<Slot, Outage>,
) -> Status {
    let started = nodes.now();
    let resources = ResourceSet::from(&resource);
    let calls = read_keys(nodes, &resources, slot, inspect_first);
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
    Status {
        resource,
        holder,
        state,
        waiting: 0,
        nodes: nodes.labels.iter().zip(answers).map(node).collect(),
    }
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
    nodes: &Arc<Nodes>,
    resource: &Resource,
    priority: Priority,
) -> Option<Vec<(usize, KeyState)>> {
    first_majority(nodes, resource.into(), priority, inspect_first).await
}

/// Returns for each resource on how many nodes it is free, among the first majority that answers.
/// `None` if too few do. This is one request to each node.
pub(crate) async fn count_free(
    nodes: &Arc<Nodes>,
    resources: &ResourceSet,
    priority: Priority,
) -> Option<HashMap<Resource, usize>> {
    let inspect_all: Read<_> = |node, resources| node.inspect_all(resources);
    let mut counts = HashMap::new();
    for (_, keys) in first_majority(nodes, resources.clone(), priority, inspect_all).await? {
        for (resource, key) in resources.iter().zip(keys) {
            *counts.entry(resource.clone()).or_default() += usize::from(key == KeyState::Free);
        }
    }
    Some(counts)
}

/// A request that reads keys.
type Read<T> = for<'a> fn(&'a dyn LockNode, &'a ResourceSet) -> BoxFuture<'a, Result<T, NodeError>>;

fn inspect_first<'a>(
    node: &'a dyn LockNode,
    resources: &'a ResourceSet,
) -> BoxFuture<'a, Result<KeyState, NodeError>> {
    node.inspect(resources.first())
}

async fn first_majority<T: Send + 'static>(
    nodes: &Arc<Nodes>,
    resources: ResourceSet,
    priority: Priority,
    request: Read<T>,
) -> Option<Vec<(usize, T)>> {
    let majority = nodes.quorum.majority();
    let read = move |nodes: Arc<Nodes>, slot| async move {
        let answered = |(index, key): (_, Result<_, _>)| ready(key.ok().map(|key| (index, key)));
        let keys = read_keys(&nodes, &resources, slot, request).filter_map(answered);
        keys.take(majority).collect::<Vec<_>>().await
    };
    let keys = admitted(nodes, priority, read).await.ok()?;
    (keys.len() == majority).then_some(keys)
}

/// Runs a read as soon as the client has room for it.
async fn admitted<F>(
    nodes: &Arc<Nodes>,
    priority: Priority,
    read: impl FnOnce(Arc<Nodes>, Result<Slot, Outage>) -> F + Send + 'static,
) -> Result<F::Output, Error>
where
    F: Future<Output: Send + 'static> + Send,
{
    nodes.background.start()?;
    let timeout = nodes.longest_node_timeout();
    let owned = Arc::clone(nodes);
    match nodes.try_admit(priority, timeout, nodes.now()) {
        Some(slot) => Ok(read(owned, Ok(slot)).await),
        None => {
            nodes
                .run_in_line(priority, timeout, |slot| read(owned, slot))
                .await
        }
    }
}

/// The answer of each node, with its index, as the answers arrive.
fn read_keys<'a, T: 'a>(
    nodes: &'a Nodes,
    resources: &'a ResourceSet,
    slot: Result<Slot, Outage>,
    request: Read<T>,
) -> impl Stream<Item = (usize, Result<T, NodeError>)> + Unpin + 'a {
    let mut slot = match slot {
        Ok(slot) => Some(slot),
        Err(Outage(errors)) => {
            return stream::iter(errors)
                .map(|(index, error)| (index, Err(error)))
                .left_stream();
        }
    };
    let ask = |index: usize| {
        let key = request(&nodes[index], resources);
        nodes
            .ask(index, Some(resources), key)
            .map(move |key| (index, key))
    };
    let calls: FuturesUnordered<_> = (0..nodes.count()).map(ask).collect();
    let record = move |(index, key): (usize, Result<T, NodeError>)| {
        slot = slot
            .take()
            .and_then(|slot| slot.answered(index, key.as_ref().err()));
        (index, key)
    };
    calls.map(record).right_stream()
}

/// How long an inspection waits for the remaining nodes once the state of the lock is known.
pub(crate) const TIME_FOR_SLOW_NODES: Duration = Duration::from_millis(200);
