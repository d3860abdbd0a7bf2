use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::status::NodeResult;
use crate::{
    node::NodeError,
    rules::{NodeSet, Quorum, Responses},
    types::{Holder, Moment, NodeResponse, Part, ResourceSet},
};

/// The answers of all nodes to one request. `Display` prints them as one sentence.
#[derive(Clone)]
pub struct Report {
    pub(crate) action: Action,
    resources: ResourceSet,
    labels: Arc<[Arc<str>]>,
    responses: Responses,
    errors: Vec<(usize, NodeError)>,
    /// How long the nodes had to answer.
    timeout: Duration,
    /// The node timeout of an attempt ended at this time.
    pub(crate) deadline: Moment,
    /// The highest number in the queues of the nodes that refused an attempt.
    pub(crate) last_ticket: u64,
    /// The lowest number there, if they have reported it.
    pub(crate) first_ticket: Option<u64>,
    /// The client that had the lock when an attempt was refused.
    pub(crate) holder: Option<Holder>,
    /// Created when it is first needed. The report of a successful release is rarely read.
    nodes: OnceLock<Vec<NodeResult<NodeResponse>>>,
}

/// The kind of request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Acquire,
    /// Acquire a reader-writer lock for reading.
    Read,
    Extend,
    Release,
    /// Check that the nodes can be used.
    Check,
}

impl Report {
    /// A report in which no node has an error.
    pub(crate) fn new(
        labels: &Arc<[Arc<str>]>,
        action: Action,
        resources: &ResourceSet,
        responses: Responses,
    ) -> Self {
        Self {
            action,
            resources: resources.as_named(),
            labels: Arc::clone(labels),
            responses,
            errors: Vec::new(),
            timeout: Duration::ZERO,
            deadline: Moment::at(Duration::MAX),
            last_ticket: 0,
            first_ticket: None,
            holder: None,
            nodes: OnceLock::new(),
        }
    }

    /// Adds the errors of the nodes that have failed, and how long the nodes had to answer.
    pub(crate) fn with_errors(
        mut self,
        errors: Vec<(usize, NodeError)>,
        timeout: Duration,
    ) -> Self {
        self.errors = errors;
        self.timeout = timeout;
        self
    }

    /// The resources of the lock, or the name of the semaphore or reader-writer lock.
    pub const fn resources(&self) -> &ResourceSet {
        &self.resources
    }

    /// The client that held the lock, if it was refused and the nodes have named one.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// The number of nodes, and how many of them are a majority.
    pub const fn quorum(&self) -> Quorum {
        self.responses.quorum()
    }

    /// The answer of each node, in the order in which the nodes were given.
    pub fn nodes(&self) -> &[NodeResult<NodeResponse>] {
        self.nodes.get_or_init(|| {
            let responses = self.responses.iter().enumerate();
            responses
                .map(|(node, response)| self.answer(node, response))
                .collect()
        })
    }

    fn answer(&self, node: usize, response: NodeResponse) -> NodeResult<NodeResponse> {
        let label = Arc::clone(&self.labels[node]);
        let answer = match self.errors.iter().find(|(failed, _)| *failed == node) {
            Some((_, error)) => Err(error.clone()),
            // A call that did not return in time has no error of its own.
            None if response == NodeResponse::TIMED_OUT => {
                Err(NodeError::timed_out(Arc::clone(&label), self.timeout))
            }
            None => Ok(response),
        };
        NodeResult { label, answer }
    }

    /// How many nodes have executed the request.
    pub fn granted(&self) -> usize {
        self.responses.granted().len()
    }

    /// What was requested, such as `acquire "r"`.
    pub(crate) fn request(&self) -> String {
        let action = match self.action {
            Action::Acquire | Action::Read => "acquire",
            Action::Extend => "extend",
            Action::Release => "release",
            Action::Check => return "use the nodes".to_owned(),
        };
        format!("{action} {:?}", self.resources)
    }

    pub(crate) const fn responses(&self) -> &Responses {
        &self.responses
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
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_answers(f)?;
        if let Action::Read = self.action {
            write!(
                f,
                "; the lock allows one writer or up to {} readers",
                Part::READERS
            )?;
        }
        Ok(())
    }
}

impl Report {
    /// How many nodes agreed, how many were needed, and what the others answered. With a single
    /// node, only its answer. If the holder has a name, that replaces the votes.
    fn write_answers(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut errors = self.nodes().iter().filter_map(NodeResult::error);
        if let Some(holder) = self.holder().filter(|holder| holder.name().is_some()) {
            write!(f, "held by {holder}")?;
            return errors.try_for_each(|error| write!(f, "; {error}"));
        }
        let list = |text: &str, nodes: NodeSet| {
            let labels: Vec<&str> = nodes.iter().map(|node| &*self.labels[node]).collect();
            (!labels.is_empty()).then(|| format!("{text} {}", labels.join(", ")))
        };
        let not_held = self.responses.missing_key();
        let mut parts = Vec::new();
        let refused = self.responses.refused().difference(not_held);
        parts.extend(list("held by another at", refused));
        parts.extend(list("not held at", not_held));
        parts.extend(errors.map(ToString::to_string));
        parts.extend(list("no answer yet from", self.responses.pending()));
        if self
            .responses
            .iter()
            .all(|response| response == NodeResponse::NotAsked)
        {
            return f.write_str("other holders or waiters come first");
        }
        let quorum = self.quorum();
        if quorum.nodes() > 1 || parts.is_empty() {
            let verb = match self.action {
                Action::Acquire | Action::Read => "granted",
                Action::Extend => "extended",
                Action::Release => "released",
                Action::Check => "can be used",
            };
            let granted = self.granted();
            let nodes = quorum.nodes();
            let needed = quorum.majority();
            parts.insert(
                0,
                format!("{granted} of {nodes} nodes {verb}, {needed} needed"),
            );
        }
        f.write_str(&parts.join("; "))
    }
}
