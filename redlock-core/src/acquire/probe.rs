//! Predicts an attempt's outcome by reading the keys, without taking the lock.

use std::sync::Arc;

use crate::{
    fanout::{Nodes, Priority, read_quorum},
    outcome::{Action, Error, Report},
    rules::{BlockedBy, Responses},
    types::{KeyState, NodeResponse, Resource, ResourceSet, Vote},
};

/// A snapshot of some resources' keys, read from a quorum of nodes.
pub(crate) struct Probe {
    resources: ResourceSet,
    /// Each responding node's index and keys, in the same order as `resources`. Empty if there was
    /// no quorum.
    node_keys: Vec<(usize, Vec<KeyState>)>,
}

impl Probe {
    /// Reads `resources` using one request per node.
    pub(super) async fn send(
        nodes: &Arc<Nodes>,
        resources: ResourceSet,
        priority: Priority,
    ) -> Self {
        let node_keys = read_quorum(nodes, resources.clone(), priority).await;
        Self {
            resources,
            node_keys: node_keys.unwrap_or_default(),
        }
    }

    /// Returns the number of nodes on which `resource` is free. If the probe reached no quorum,
    /// this returns 0 and leaves it to a real attempt to report the cause.
    ///
    /// # Errors
    ///
    /// If the resource is taken on every node that responded, returns the refusal that an attempt
    /// would have received.
    pub(crate) fn free_nodes(&self, nodes: &Nodes, resource: &Resource) -> Result<usize, Error> {
        let position = self.resources.iter().position(|other| other == resource);
        let mut keys = self
            .node_keys
            .iter()
            .filter_map(|(node, keys)| Some((node, keys.get(position?)?)));
        let mut responses = Responses::new(nodes.quorum);
        let mut free = 0;
        for (node, key) in keys.clone() {
            let refusal = match key {
                KeyState::Held { token, remaining } => {
                    Vote::held_by(token.fingerprint(), *remaining)
                }
                KeyState::Reserved(ticket) => {
                    Vote::held_by(ticket.fingerprint(), Some(ticket.reservation()))
                }
                KeyState::Free => {
                    free += 1;
                    continue;
                }
            };
            responses.record(*node, NodeResponse::Vote(refusal));
        }
        if free > 0 || self.node_keys.is_empty() {
            return Ok(free);
        }
        let holder = BlockedBy::from_responses(&responses).holder();
        let mut report = Report::new(&nodes.labels, Action::Acquire, &resource.into(), responses);
        report.holder = keys.find_map(|(_, key)| match key {
            KeyState::Held { token, .. } if holder.is_some() => Some(nodes.holder(token)),
            _ => None,
        });
        Err(Error::AttemptRefused(Box::new(report)))
    }
}
