//! The safety violations that the history checker reports.

use std::{fmt, sync::Arc};

use redlock_core::{Moment, Resource};

/// A safety violation found in a [`History`](super::History).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Anomaly {
    /// Two clients held the same resource at the same time, violating mutual exclusion.
    Overlap {
        /// The locked resource.
        resource: Resource,
        /// The client that held it first.
        first: Arc<str>,
        /// The client that acquired it while it was still held.
        second: Arc<str>,
        /// A moment at which both held it.
        at: Moment,
    },
    /// Two clients read the same counter value and both incremented it, losing one update.
    LostUpdate {
        /// The locked resource, which protects the counter.
        resource: Resource,
        /// The value that both clients read.
        read: u64,
        /// The clients.
        clients: [Arc<str>; 2],
    },
    /// Two clients were issued the same fencing token.
    DuplicateFence {
        /// The locked resource.
        resource: Resource,
        /// The fencing token.
        fence: u64,
        /// The clients.
        clients: [Arc<str>; 2],
    },
    /// The fencing token didn't increase from one hold to a later one.
    FenceOrder {
        /// The locked resource.
        resource: Resource,
        /// The earlier hold's fencing token.
        earlier: u64,
        /// The later hold's fencing token.
        later: u64,
    },
    /// A protected resource accepted a write with a stale fencing token.
    StaleWrite {
        /// The client.
        client: Arc<str>,
        /// The protected resource.
        resource: Resource,
        /// The highest fencing token accepted before this write.
        seen: u64,
        /// The write's fencing token.
        fence: u64,
    },
    /// A protected resource rejected a write whose fencing token wasn't stale.
    WronglyRefused {
        /// The client.
        client: Arc<str>,
        /// The protected resource.
        resource: Resource,
        /// The write's fencing token.
        fence: u64,
    },
    /// A key still exists after all clients have finished.
    Orphan {
        /// The node's label.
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
                    "{one} and {other} both incremented {read} while holding {resource:?}"
                )
            }
            Self::DuplicateFence {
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
                write!(f, "fence for {resource:?} went from {earlier} to {later}")
            }
            Self::StaleWrite {
                client,
                resource,
                seen,
                fence,
            } => {
                write!(
                    f,
                    "{resource:?} accepted fence {fence} from {client} after fence {seen}"
                )
            }
            Self::WronglyRefused {
                client,
                resource,
                fence,
            } => {
                write!(
                    f,
                    "{resource:?} rejected fence {fence} from {client}, which was not stale"
                )
            }
            Self::Orphan { node, resource } => {
                write!(f, "{node} still has a key for {resource:?}")
            }
        }
    }
}
