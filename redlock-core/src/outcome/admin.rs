use std::{fmt, sync::Arc, time::Duration};

use super::status::NodeResult;
use crate::{
    node::LockEntry,
    types::{Holder, Resource, Token},
};

/// A lock that a node stores, or stored until it was reset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedLock {
    pub(crate) label: Arc<str>,
    pub(crate) lock: LockEntry,
    pub(crate) holder: Option<Holder>,
}

impl ListedLock {
    /// The label of the node.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// The locked resource.
    pub const fn resource(&self) -> &Resource {
        &self.lock.resource
    }

    /// The holder's token. `None` while the lock is reserved for a waiter.
    pub const fn token(&self) -> Option<&Token> {
        self.lock.token.as_ref()
    }

    /// Which client holds the lock, and since when. `None` while the lock is reserved.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// The [label](Token::owner) of the holder, if it has one.
    pub fn owner(&self) -> Option<&str> {
        self.token()?.owner()
    }

    /// How long this node still keeps the lock without a renewal; `None` if that is not known.
    pub const fn remaining(&self) -> Option<Duration> {
        self.lock.remaining
    }

    /// The number of processes in this node's queue for the lock.
    pub fn waiting(&self) -> usize {
        self.lock.waiting.unwrap_or(0)
    }
}

/// The result of a reset: the token deleted on each node. `Display` prints it as one sentence.
#[derive(Clone, Debug)]
#[must_use = "nodes that failed may still keep the lock"]
pub struct Reset {
    pub(crate) resource: Resource,
    pub(crate) nodes: Vec<NodeResult<Option<Token>>>,
}

impl Reset {
    /// The token that each node has deleted, in the order in which the nodes were given. `None` if
    /// the resource was free there.
    pub fn nodes(&self) -> &[NodeResult<Option<Token>>] {
        &self.nodes
    }

    /// Whether the reset succeeded on every node.
    pub fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| node.answer.is_ok())
    }

    /// The number of nodes on which the lock was deleted.
    pub fn removed(&self) -> usize {
        self.nodes
            .iter()
            .filter(|node| matches!(node.answer, Ok(Some(_))))
            .count()
    }
}

impl fmt::Display for Reset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let removed = self.removed();
        let nodes = self.nodes.len();
        write!(
            f,
            "reset {:?}: removed on {removed} of {nodes} nodes",
            self.resource
        )?;
        let mut separator = ": ";
        for node in &self.nodes {
            if let Ok(Some(token)) = &node.answer {
                write!(f, "{separator}{}", node.label)?;
                if let Some(owner) = token.holder_name() {
                    write!(f, " (held by {owner})")?;
                }
                separator = ", ";
            }
        }
        for error in self.nodes.iter().filter_map(NodeResult::error) {
            write!(f, "; {error}")?;
        }
        Ok(())
    }
}
