use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{inner::RedlockInner, status::NodeAnswer};
use crate::{
    NodeError, Quorum, Resource, ResourceSet,
    proto::{NodeResponse, Refusal, Responses, Vote},
};

/// The answers of all nodes to one request. `Display` prints them as one sentence.
#[derive(Clone)]
pub struct Report {
    action: Action,
    resources: ResourceSet,
    labels: Arc<[Arc<str>]>,
    responses: Responses,
    errors: Vec<(usize, NodeError)>,
    /// How long the nodes had to answer.
    timeout: Duration,
    /// Created when it is first needed. The report of a successful release is rarely read.
    nodes: OnceLock<Vec<NodeAnswer<NodeResponse>>>,
}

/// The kind of request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Acquire,
    Extend,
    Release,
    /// Check that the nodes can be used.
    Check,
}

impl Report {
    pub(super) fn new(
        inner: &RedlockInner,
        action: Action,
        resources: &ResourceSet,
        responses: Responses,
        errors: Vec<(usize, NodeError)>,
        timeout: Duration,
    ) -> Self {
        let (resources, labels) = (resources.clone(), Arc::clone(&inner.labels));
        Self { action, resources, labels, responses, errors, timeout, nodes: OnceLock::new() }
    }

    /// The resource of the lock, or the alphabetically first one if there are
    /// [several](Self::resources).
    pub const fn resource(&self) -> &Resource {
        self.resources.first()
    }

    /// All resources of the lock.
    pub const fn resources(&self) -> &ResourceSet {
        &self.resources
    }

    /// The number of nodes, and how many of them are a majority.
    pub const fn quorum(&self) -> Quorum {
        self.responses.quorum()
    }

    /// The answer of each node, in the order in which the nodes were given.
    pub fn nodes(&self) -> &[NodeAnswer<NodeResponse>] {
        self.nodes.get_or_init(|| {
            let responses = self.labels.iter().zip(self.responses.as_slice()).enumerate();
            let node = |(index, (label, response)): (usize, (&Arc<str>, &NodeResponse))| {
                let error = self.errors.iter().find(|(node, _)| *node == index);
                // A call that did not return in time has no error of its own.
                let timed_out = || {
                    (*response == NodeResponse::TIMED_OUT)
                        .then(|| NodeError::timed_out(Arc::clone(label), self.timeout))
                };
                let error = error.map(|(_, error)| error.clone()).or_else(timed_out);
                NodeAnswer { label: Arc::clone(label), answer: error.map_or(Ok(*response), Err) }
            };
            responses.map(node).collect()
        })
    }

    /// How many nodes have carried out the request.
    pub fn granted(&self) -> usize {
        self.responses.granted().len()
    }

    /// What was requested, such as `acquire "r"`.
    pub(super) fn request(&self) -> String {
        let action = match self.action {
            Action::Acquire => "acquire",
            Action::Extend => "extend",
            Action::Release => "release",
            Action::Check => return "use the nodes".to_owned(),
        };
        format!("{action} {:?}", self.resources)
    }

    pub(super) const fn responses(&self) -> &Responses {
        &self.responses
    }

    /// The comma-separated labels of the nodes whose response matches, or `None` if none does.
    fn labels(&self, matches: impl Fn(NodeResponse) -> bool) -> Option<String> {
        let nodes = self.labels.iter().zip(self.responses.as_slice());
        let nodes = nodes.filter(|(_, response)| matches(**response));
        let labels: Vec<&str> = nodes.map(|(label, _)| &**label).collect();
        (!labels.is_empty()).then(|| labels.join(", "))
    }
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Report")
            .field("action", &self.action)
            .field("resources", &self.resources)
            .field("quorum", &self.quorum())
            .field("nodes", &self.nodes())
            .finish()
    }
}

impl fmt::Display for Report {
    /// How many nodes agreed, how many were needed, and what the others answered. With a single node, only its answer.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let refused = |by: fn(Refusal) -> bool| {
            self.labels(
                |response| matches!(response, NodeResponse::Vote(Vote::Refused(why)) if by(why)),
            )
        };
        let mut parts = Vec::new();
        let labels = refused(|why| matches!(why, Refusal::HeldByAnother { .. }));
        parts.extend(labels.map(|labels| format!("held by another at {labels}")));
        let labels = refused(|why| why == Refusal::NotHeld);
        parts.extend(labels.map(|labels| format!("not held at {labels}")));
        parts.extend(self.nodes().iter().filter_map(NodeAnswer::error).map(ToString::to_string));
        let labels = self.labels(|response| response == NodeResponse::Pending);
        parts.extend(labels.map(|labels| format!("no answer yet from {labels}")));
        if self.responses.as_slice().iter().all(|response| *response == NodeResponse::NotAsked) {
            let none = "no request was sent, because other waiters of this process come first";
            parts.push(none.to_owned());
        }
        let quorum = self.quorum();
        if quorum.nodes() > 1 || parts.is_empty() {
            let verb = match self.action {
                Action::Acquire => "granted",
                Action::Extend => "extended",
                Action::Release => "released",
                Action::Check => "can be used",
            };
            let (granted, nodes, needed) = (self.granted(), quorum.nodes(), quorum.majority());
            parts.insert(0, format!("{granted} of {nodes} nodes {verb}, {needed} needed"));
        }
        f.write_str(&parts.join("; "))
    }
}
