use std::{fmt, sync::Arc, time::Duration};

use super::status::NodeResult;
use crate::{
    node::LockEntry,
    types::{Holder, Resource, Token},
};

/// A lock as stored on a single node, found by listing or resetting locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedLock {
    pub(crate) label: Arc<str>,
    pub(crate) lock: LockEntry,
    pub(crate) holder: Option<Holder>,
}

impl ListedLock {
    /// Returns the node's label.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the locked resource.
    pub const fn resource(&self) -> &Resource {
        &self.lock.resource
    }

    /// Returns the holder's token, or `None` if the lock is reserved for a waiter.
    pub const fn token(&self) -> Option<&Token> {
        self.lock.token.as_ref()
    }

    /// Returns the lock's holder, including when it acquired the lock, or `None` if the lock is
    /// reserved for a waiter.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// Returns the holder's [owner label](Token::owner), if it has one.
    pub fn owner(&self) -> Option<&str> {
        self.token()?.owner()
    }

    /// Returns the lock's remaining TTL on this node, or `None` if it is unknown.
    pub const fn remaining(&self) -> Option<Duration> {
        self.lock.remaining
    }

    /// Returns the number of processes queued for the lock on this node.
    pub fn waiting(&self) -> usize {
        self.lock.waiting.unwrap_or(0)
    }
}

/// The result of resetting a lock, including the token that was deleted on each node.
///
/// The `Display` implementation prints a one-line summary.
#[derive(Clone, Debug)]
#[must_use = "the lock may still exist on nodes where the reset failed"]
pub struct Reset {
    pub(crate) resource: Resource,
    pub(crate) nodes: Vec<NodeResult<Option<Token>>>,
}

impl Reset {
    /// Returns the token deleted on each node, in the order the nodes were configured. A node
    /// reports `None` if the resource was already free there.
    pub fn nodes(&self) -> &[NodeResult<Option<Token>>] {
        &self.nodes
    }

    /// Returns `true` if the reset succeeded on every node.
    pub fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| node.response.is_ok())
    }

    /// Returns the number of nodes that deleted the lock.
    pub fn removed(&self) -> usize {
        self.nodes
            .iter()
            .filter(|node| matches!(node.response, Ok(Some(_))))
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
            if let Ok(Some(token)) = &node.response {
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
