//! The violations that a history can show: [`Anomaly`].

use std::{fmt, sync::Arc};

use redlock_core::{Moment, Resource};

/// Something in a [`History`](super::History) that a correct lock does not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Anomaly {
    /// Two clients held one resource at the same time.
    Overlap {
        /// The resource that both held.
        resource: Resource,
        /// The client that held it first.
        first: Arc<str>,
        /// The client that acquired it meanwhile.
        second: Arc<str>,
        /// A moment at which both held it.
        at: Moment,
    },
    /// Two clients read the same number and both wrote the next one, so one update is lost.
    LostUpdate {
        /// The locked resource, which protects the counter.
        resource: Resource,
        /// The number that both read.
        read: u64,
        /// The clients.
        clients: [Arc<str>; 2],
    },
    /// Two clients got the same fencing token.
    FenceTwice {
        /// The locked resource.
        resource: Resource,
        /// The fencing token.
        fence: u64,
        /// The clients.
        clients: [Arc<str>; 2],
    },
    /// The fencing token of a later hold is not larger.
    FenceOrder {
        /// The locked resource.
        resource: Resource,
        /// The fencing token of the earlier hold.
        earlier: u64,
        /// The fencing token of the later hold.
        later: u64,
    },
    /// A protected resource accepted a write after one with a larger fencing token.
    StaleWrite {
        /// The client.
        client: Arc<str>,
        /// The protected resource.
        resource: Resource,
        /// The largest fencing token of the earlier writes.
        seen: u64,
        /// The fencing token of this write.
        fence: u64,
    },
    /// A protected resource rejected a write, although no write had a larger fencing token.
    WronglyRefused {
        /// The client.
        client: Arc<str>,
        /// The protected resource.
        resource: Resource,
        /// The fencing token of the write.
        fence: u64,
    },
    /// A key still exists after all clients have finished.
    Orphan {
        /// The label of the node with the key.
        node: Arc<str>,
        /// The locked resource.
        resource: Resource,
    },
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overlap {
                resource,
                first,
                second,
                at,
            } => {
                let at = at.since_origin();
                write!(f, "{first} and {second} both held {resource:?} at {at:?}")
            }
            Self::LostUpdate {
                resource,
                read,
                clients: [one, other],
            } => {
                write!(
                    f,
                    "{one} and {other} both read {read} under {resource:?} and wrote the next"
                )
            }
            Self::FenceTwice {
                resource,
                fence,
                clients: [one, other],
            } => {
                write!(
                    f,
                    "{one} and {other} both got fence {fence} for {resource:?}"
                )
            }
            Self::FenceOrder {
                resource,
                earlier,
                later,
            } => {
                write!(
                    f,
                    "the fence of {resource:?} was {earlier}, and later {later}"
                )
            }
            Self::StaleWrite {
                client,
                resource,
                seen,
                fence,
            } => {
                write!(
                    f,
                    "{resource:?} accepted fence {fence} of {client} after fence {seen}"
                )
            }
            Self::WronglyRefused {
                client,
                resource,
                fence,
            } => {
                write!(
                    f,
                    "{resource:?} rejected fence {fence} of {client}, which was the newest"
                )
            }
            Self::Orphan { node, resource } => {
                write!(f, "{node} still has a key of {resource:?}")
            }
        }
    }
}
