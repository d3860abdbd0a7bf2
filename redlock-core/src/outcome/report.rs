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

/// The responses from all nodes to a single request.
///
/// The `Display` implementation prints a one-line summary.
#[derive(Clone)]
pub struct Report {
    pub(crate) action: Action,
    resources: ResourceSet,
    labels: Arc<[Arc<str>]>,
    responses: Responses,
    errors: Vec<(usize, NodeError)>,
    /// How long the nodes were given to respond.
    timeout: Duration,
    /// When the attempt's node timeout expires.
    pub(crate) deadline: Moment,
    /// The highest ticket number queued on the nodes that refused the attempt.
    pub(crate) last_ticket: u64,
    /// The lowest ticket number queued on those nodes, if they reported it.
    pub(crate) first_ticket: Option<u64>,
    /// The client that had the lock when an attempt was refused.
    pub(crate) holder: Option<Holder>,
    /// A node that was holding back its grants when the call timed out, and its reason.
    pub(crate) paused: Option<(usize, &'static str)>,
    /// Built lazily, because the report for a successful release is rarely read.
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
    /// Read keys without locking them.
    Inspect,
    /// Check that the nodes can be used.
    Check,
}

impl Report {
    /// Creates a report with no node errors.
    pub(crate) fn new(
        labels: &Arc<[Arc<str>]>,
        action: Action,
        resources: &ResourceSet,
        responses: Responses,
    ) -> Self {
        Self {
            action,
            resources: resources.user_facing(),
            labels: Arc::clone(labels),
            responses,
            errors: Vec::new(),
            timeout: Duration::ZERO,
            deadline: Moment::from_duration(Duration::MAX),
            last_ticket: 0,
            first_ticket: None,
            holder: None,
            paused: None,
            nodes: OnceLock::new(),
        }
    }

    /// Attaches the failed nodes' errors and the node timeout that applied.
    pub(crate) fn with_errors(
        mut self,
        errors: Vec<(usize, NodeError)>,
        timeout: Duration,
    ) -> Self {
        self.errors = errors;
        self.timeout = timeout;
        self
    }

    /// Returns the lock's resources, or the name of the semaphore or reader-writer lock.
    pub const fn resources(&self) -> &ResourceSet {
        &self.resources
    }

    /// Returns the client that held the lock, if the request was refused and the nodes identified a
    /// holder.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// Returns the number of nodes and how many of them form a majority.
    pub const fn quorum(&self) -> Quorum {
        self.responses.quorum()
    }

    /// Returns each node's response, in the order the nodes were configured.
    pub fn nodes(&self) -> &[NodeResult<NodeResponse>] {
        self.nodes.get_or_init(|| {
            let responses = self.responses.iter().enumerate();
            responses
                .map(|(node, response)| self.node_result(node, response))
                .collect()
        })
    }

    fn node_result(&self, node: usize, response: NodeResponse) -> NodeResult<NodeResponse> {
        let label = Arc::clone(&self.labels[node]);
        let result = match self.errors.iter().find(|(failed, _)| *failed == node) {
            Some((_, error)) => Err(error.clone()),
            // A call that did not return in time has no error of its own.
            None if response == NodeResponse::TIMED_OUT => {
                Err(NodeError::timed_out(Arc::clone(&label), self.timeout))
            }
            None => Ok(response),
        };
        NodeResult {
            label,
            response: result,
        }
    }

    /// Returns the number of nodes that granted the request.
    pub fn granted(&self) -> usize {
        self.responses.granted().len()
    }

    /// Describes the request for use in error messages, for example `acquire "r"`.
    pub(crate) fn request(&self) -> String {
        let action = match self.action {
            Action::Acquire | Action::Read => "acquire",
            Action::Extend => "extend",
            Action::Release => "release",
            Action::Inspect => "read",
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
        self.write_responses(f)?;
        if let Some((node, reason)) = self.paused {
            write!(f, "; {} {reason}", self.labels[node])?;
        }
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
    /// Writes the vote count, the quorum size and the responses from nodes that didn't grant the
    /// request. With a single node, only its response is shown. If the holder has a name, the name
    /// replaces the votes.
    fn write_responses(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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
        parts.extend(list("held by another client on", refused));
        parts.extend(list("not held on", not_held));
        parts.extend(errors.map(ToString::to_string));
        parts.extend(list("no response yet from", self.responses.pending()));
        if self
            .responses
            .iter()
            .all(|response| response == NodeResponse::NotAsked)
        {
            return f.write_str("queued behind other holders or waiters");
        }
        let quorum = self.quorum();
        if quorum.node_count() > 1 || parts.is_empty() {
            let verb = match self.action {
                Action::Acquire | Action::Read => "granted",
                Action::Extend => "extended",
                Action::Release => "released",
                Action::Check | Action::Inspect => "usable",
            };
            let granted = self.granted();
            let nodes = quorum.node_count();
            let needed = quorum.majority();
            parts.insert(
                0,
                format!("{granted} of {nodes} nodes {verb}, {needed} needed"),
            );
        }
        f.write_str(&parts.join("; "))
    }
}
