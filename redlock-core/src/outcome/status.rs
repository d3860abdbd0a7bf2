use std::{fmt, sync::Arc, time::Duration};

use crate::{
    node::NodeError,
    rules::LockState,
    types::{Holder, KeyState, Resource, Rounded, Token},
};

/// The state of a lock, and the answer of each node.
///
/// It may be outdated when you read it. To be sure that you have the lock, acquire it.
#[derive(Clone, Debug)]
pub struct Status {
    pub(crate) resource: Resource,
    pub(crate) state: LockState,
    pub(crate) holder: Option<Holder>,
    pub(crate) waiting: usize,
    pub(crate) nodes: Vec<NodeResult<KeyState>>,
}

/// The answer of one node, or its error.
#[derive(Clone, Debug)]
pub struct NodeResult<T> {
    pub(crate) label: Arc<str>,
    pub(crate) answer: Result<T, NodeError>,
}

impl Status {
    /// The resource that was inspected.
    pub const fn resource(&self) -> &Resource {
        &self.resource
    }

    /// The state of the lock according to a majority of the nodes.
    pub const fn state(&self) -> &LockState {
        &self.state
    }

    /// The holder's token, if a majority of nodes has it.
    pub const fn token(&self) -> Option<&Token> {
        match &self.state {
            LockState::Held { token, .. } => Some(token),
            _ => None,
        }
    }

    /// Which client holds the lock, and since when.
    pub const fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// The [label](Token::owner) of the holder, if it has one.
    pub fn owner(&self) -> Option<&str> {
        self.token().and_then(Token::owner)
    }

    /// A lower bound on the time until the lock expires. `None` if it is not held, or if the nodes
    /// do not know.
    pub const fn remaining(&self) -> Option<Duration> {
        match self.state {
            LockState::Held { remaining, .. } => remaining,
            _ => None,
        }
    }

    /// The number of processes that wait in the queue, including one that has a reservation. All
    /// tasks that share a `Redlock` count as one. A process that has crashed counts until its turn
    /// has passed.
    pub const fn waiting(&self) -> usize {
        self.waiting
    }

    /// The answer of each node, in the order in which the nodes were given.
    pub fn nodes(&self) -> &[NodeResult<KeyState>] {
        &self.nodes
    }

    fn count(&self, matches: impl Fn(&KeyState) -> bool) -> usize {
        let states = self.nodes.iter().filter_map(|node| node.answer().ok());
        states.filter(|state| matches(state)).count()
    }
}

impl<T> NodeResult<T> {
    /// The label of the node.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// What the node has answered.
    ///
    /// # Errors
    ///
    /// The error of the node.
    pub const fn answer(&self) -> Result<&T, &NodeError> {
        self.answer.as_ref()
    }

    /// Why the node has failed; `None` if it has answered.
    pub fn error(&self) -> Option<&NodeError> {
        self.answer.as_ref().err()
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
                    write!(f, ", and expires in {} unless renewed", Rounded(*remaining))?;
                }
            }
            LockState::Reserved => write!(f, "{resource:?} is reserved for the next waiter")?,
            LockState::Split => {
                write!(
                    f,
                    "{resource:?} is not held, but {held} of {nodes} nodes have keys of "
                )?;
                f.write_str("clients without a majority")?;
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
