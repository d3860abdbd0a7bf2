use std::{fmt, sync::Arc, time::Duration};

use crate::{
    node::NodeError,
    rules::LockState,
    types::{Holder, HumanDuration, KeyState, Resource, Token},
};

/// A snapshot of a lock's state, including each node's response.
///
/// The state may have changed by the time you read it. The only way to be sure that you have a lock
/// is to acquire it.
#[derive(Clone, Debug)]
pub struct Status {
    pub(crate) resource: Resource,
    pub(crate) state: LockState,
    pub(crate) holder: Option<Holder>,
    pub(crate) waiting: usize,
    pub(crate) nodes: Vec<NodeResult<KeyState>>,
}

/// The response or error from a single node.
#[derive(Clone, Debug)]
pub struct NodeResult<T> {
    pub(crate) label: Arc<str>,
    pub(crate) response: Result<T, NodeError>,
}

impl Status {
    /// Returns the resource that was inspected.
    pub const fn resource(&self) -> &Resource {
        &self.resource
    }

    /// Returns the lock's state according to a quorum of nodes.
    pub const fn state(&self) -> &LockState {
        &self.state
    }

    /// Returns the holder's token, if a quorum of nodes agrees on one.
    pub const fn token(&self) -> Option<&Token> {
        match &self.state {
            LockState::Held { token, .. } => Some(token),
            _ => None,
        }
    }

    /// Returns the lock's holder, including when it acquired the lock.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// Returns the holder's [owner label](Token::owner), if it has one.
    pub fn owner(&self) -> Option<&str> {
        self.token().and_then(Token::owner)
    }

    /// Returns a lower bound on the time until the lock expires, or `None` if the lock isn't held
    /// or the nodes don't know its expiry.
    pub const fn remaining(&self) -> Option<Duration> {
        match self.state {
            LockState::Held { remaining, .. } => remaining,
            _ => None,
        }
    }

    /// Returns the number of processes in the wait queue, including any process the lock is
    /// currently reserved for.
    ///
    /// Tasks that share a `Redlock` count as one process if they need the same set of resources. A
    /// crashed process is counted until it misses its turn, and a
    /// [parked](crate::Redlock::lock_all) waiter isn't counted until it joins the queue.
    pub const fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns each node's response, in the order the nodes were configured.
    pub fn nodes(&self) -> &[NodeResult<KeyState>] {
        &self.nodes
    }

    fn count(&self, matches: impl Fn(&KeyState) -> bool) -> usize {
        let states = self.nodes.iter().filter_map(|node| node.response().ok());
        states.filter(|state| matches(state)).count()
    }
}

impl<T> NodeResult<T> {
    /// Returns the node's label.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the node's response.
    ///
    /// # Errors
    ///
    /// Returns the node's error if the request failed.
    pub const fn response(&self) -> Result<&T, &NodeError> {
        self.response.as_ref()
    }

    /// Returns the node's error, if the request failed.
    pub fn error(&self) -> Option<&NodeError> {
        self.response.as_ref().err()
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resource = &self.resource;
        let nodes = self.nodes.len();
        let free = self.count(|state| *state == KeyState::Free);
        let held = self.count(|state| matches!(state, KeyState::Held { .. }));
        match &self.state {
            LockState::Free => write!(f, "{resource:?} is free on {free} of {nodes} nodes")?,
            LockState::Held { token, remaining } => {
                write!(f, "{resource:?} is held")?;
                if let Some(holder) = self.holder().filter(|holder| holder.name().is_some()) {
                    write!(f, " by {holder}")?;
                }
                let by_holder = |state: &KeyState| match state {
                    KeyState::Held { token: other, .. } => other == token,
                    _ => false,
                };
                write!(f, " on {} of {nodes} nodes", self.count(by_holder))?;
                if let Some(remaining) = remaining {
                    write!(
                        f,
                        ", and expires in {} unless renewed",
                        HumanDuration(*remaining)
                    )?;
                }
            }
            LockState::Reserved => write!(f, "{resource:?} is reserved for the next waiter")?,
            LockState::Split => {
                write!(
                    f,
                    "{resource:?} is not held, but {held} of {nodes} nodes have keys from "
                )?;
                f.write_str("clients that lack a quorum")?;
            }
            LockState::Unknown => {
                write!(f, "the state of {resource:?} is unknown: ")?;
                write!(
                    f,
                    "it is free on {free} and held on {held} of {nodes} nodes"
                )?;
            }
        }
        if self.waiting > 0 {
            write!(f, "; {} waiting", self.waiting)?;
        }
        for error in self.nodes.iter().filter_map(NodeResult::error) {
            write!(f, "; {error}")?;
        }
        Ok(())
    }
}
