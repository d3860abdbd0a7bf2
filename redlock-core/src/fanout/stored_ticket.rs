//! Tracks which nodes store this process's queue ticket.

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;

use super::nodes::Nodes;
use crate::{
    node::{Capability, LockNode, NodeError, Operation, Reply, Request},
    rules::{NodeSet, ReleaseRetry},
    runtime::locked,
    types::{NodeResponse, Resource, ResourceSet, Ticket, Ttl, Vote},
};

/// A ticket and the nodes it must be removed from when the process stops waiting.
///
/// A removal must not overtake the request that stores the ticket. To ensure this, a node is only
/// recorded once that request has finished, and a request that finishes after
/// [`leave`](Self::leave) triggers its own removal.
pub(crate) struct StoredTicket {
    nodes: Arc<Nodes>,
    resources: ResourceSet,
    pub(crate) ticket: Ticket,
    /// How long to keep retrying a failed removal.
    removal_timeout: Duration,
    is_for_holder: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The nodes that may store the ticket.
    stored: NodeSet,
    has_left: bool,
}

impl StoredTicket {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        resources: &ResourceSet,
        ttl: Ttl,
        ticket: Ticket,
    ) -> Self {
        Self {
            nodes: Arc::clone(nodes),
            resources: resources.clone(),
            ticket,
            removal_timeout: ttl.get().min(REMOVAL_TIMEOUT),
            is_for_holder: false,
            state: Mutex::default(),
        }
    }

    /// Marks this as a holder's ticket, which claims each resource separately. Other clients may be
    /// trying the resources one after another, so they might never all be free at the same time.
    pub(crate) fn for_holder(mut self) -> Self {
        self.is_for_holder = true;
        self
    }

    /// Sends an attempt's acquire or cleanup request to a node, attaching the ticket if needed.
    pub(crate) async fn call(
        self: &Arc<Self>,
        index: usize,
        mut request: Request,
    ) -> Result<Reply, NodeError> {
        let node = &self.nodes[index];
        let is_acquire = matches!(request.operation, Operation::Acquire { .. });
        // A grant consumes the ticket, so a failed attempt has to put it back during cleanup.
        let restores_ticket = request.operation == Operation::Release { notify: true }
            && !locked(&self.state).has_left;
        if !(is_acquire || restores_ticket) || !node.info().supports(Capability::Queue) {
            return node.call(&request).await;
        }
        request.ticket = Some(self.ticket);
        locked(&self.state).stored.remove(index);
        let record_on_drop = scopeguard::guard((), |()| self.record_stored(index));
        let reply = if self.is_for_holder {
            acquire_each(node, &request).await?
        } else {
            node.call(&request).await?
        };
        if is_acquire && matches!(reply.vote, Vote::Granted { .. }) {
            scopeguard::ScopeGuard::into_inner(record_on_drop);
        }
        Ok(reply)
    }

    /// Removes the ticket from all nodes in the background. Any reservation it holds passes to the
    /// next process in line.
    pub(crate) fn leave(self: &Arc<Self>) {
        let mut state = locked(&self.state);
        state.has_left = true;
        let stored = mem::take(&mut state.stored);
        drop(state);
        self.remove_from(stored);
    }

    fn record_stored(self: &Arc<Self>, index: usize) {
        let mut state = locked(&self.state);
        if state.has_left {
            drop(state);
            self.remove_from([index].into_iter().collect());
        } else {
            state.stored.insert(index);
        }
    }

    fn remove_from(self: &Arc<Self>, targets: NodeSet) {
        for index in targets.iter() {
            self.nodes.background.spawn(Arc::clone(self).remove(index));
        }
    }

    /// Removes the ticket from one node. Failures are retried for a while, since the node would
    /// otherwise reserve the lock for a stale ticket when it recovers.
    async fn remove(self: Arc<Self>, index: usize) {
        let nodes = &self.nodes;
        let _pending = nodes.track_cleanup();
        let now = nodes.now();
        let mut retry = ReleaseRetry::new(
            now,
            nodes.cap_cleanup_deadline(now.saturating_add(self.removal_timeout)),
        );
        let leave = || nodes[index].leave_queue(&self.resources, self.ticket);
        while let Err(error) = nodes.call_one(index, Some(&self.resources), leave()).await
            && let Some(next) =
                retry.on_response(NodeResponse::Failed(error.failure()), nodes.now())
        {
            nodes.runtime.sleep_until(next).await;
        }
    }
}

/// Acquires each resource with a separate request, returning a grant only if all are granted.
async fn acquire_each(node: &dyn LockNode, request: &Request) -> Result<Reply, NodeError> {
    let single = |resource: &Resource| Request {
        resources: resource.into(),
        ..request.clone()
    };
    let requests: Vec<_> = request.resources.iter().map(single).collect();
    let mut last = Vote::not_held().into();
    for reply in join_all(requests.iter().map(|request| node.call(request))).await {
        last = reply?;
        if !matches!(last.vote, Vote::Granted { .. }) {
            break;
        }
    }
    Ok(last)
}

/// The time limit for retrying a removal. A ticket that is left behind delays other processes by at
/// most one reservation.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
