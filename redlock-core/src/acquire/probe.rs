//! Predicts the result of an attempt from a read, which takes no lock.

use std::sync::Arc;

use crate::{
    fanout::{Nodes, Priority, read_majority},
    outcome::{Action, Error, Report},
    rules::{BlockedBy, Responses},
    types::{KeyState, NodeResponse, Resource, ResourceSet, Vote},
};

/// The keys of some resources on a majority of the nodes.
pub(crate) struct Probe {
    resources: ResourceSet,
    /// The index of each node, and its keys in the order of `resources`. Empty if too few nodes have
    /// answered.
    answers: Vec<(usize, Vec<KeyState>)>,
}

impl Probe {
    /// Reads these resources with one request to each node.
    pub(super) async fn send(
        nodes: &Arc<Nodes>,
        resources: ResourceSet,
        priority: Priority,
    ) -> Self {
        let answers = read_majority(nodes, resources.clone(), priority).await;
        Self {
            resources,
            answers: answers.unwrap_or_default(),
        }
    }

    /// Returns on how many nodes a resource is free. That is 0 if too few have answered, because
    /// only an attempt shows why.
    ///
    /// # Errors
    ///
    /// The refusal that an attempt would get, if the resource is taken on all nodes that have
    /// answered.
    pub(crate) fn free_nodes(&self, nodes: &Nodes, resource: &Resource) -> Result<usize, Error> {
        let position = self.resources.iter().position(|other| other == resource);
        let mut keys = self
            .answers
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
        if free > 0 || self.answers.is_empty() {
            return Ok(free);
        }
        let holder = BlockedBy::of(&responses).holder();
        let mut report = Report::new(&nodes.labels, Action::Acquire, &resource.into(), responses);
        report.holder = keys.find_map(|(_, key)| match key {
            KeyState::Held { token, .. } if holder.is_some() => Some(nodes.holder(token)),
            _ => None,
        });
        Err(Error::Contended(Box::new(report)))
    }
}
