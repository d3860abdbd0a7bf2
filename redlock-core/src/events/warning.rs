use std::{fmt, sync::Arc, time::Duration};

use crate::node::NodeError;

/// A problem that does not make a call fail, but that an operator should fix.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Warning {
    /// This node does not notify waiters of releases. They try again after the pauses of the retry policy, unless
    /// enough other nodes notify them.
    #[non_exhaustive]
    NoNotifications {
        /// The label of the node.
        label: Arc<str>,
        /// Why subscribing failed, or `None` if the node does not support notifications.
        error: Option<NodeError>,
    },
    /// This node forgets its locks when it restarts, and it started less than a TTL ago. If that was a restart, two
    /// clients may hold the same lock.
    ///
    /// [`RestartPolicy::Quarantine`](crate::RestartPolicy) prevents this. The warning is harmless
    /// if the server has started for the first time.
    #[non_exhaustive]
    VolatileServer {
        /// The label of the node.
        label: Arc<str>,
        /// How long the server has been running.
        uptime: Duration,
        /// The TTL of the lock that was granted.
        ttl: Duration,
    },
}

impl Warning {
    /// The label of the node.
    pub const fn node(&self) -> &Arc<str> {
        match self {
            Self::NoNotifications { label, .. } | Self::VolatileServer { label, .. } => label,
        }
    }

    /// The name of the variant in snake case, for metrics.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::NoNotifications { .. } => "no_notifications",
            Self::VolatileServer { .. } => "volatile_server",
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNotifications { label, error } => {
                write!(f, "{label} does not report releases, so waiting takes longer")?;
                error.as_ref().map_or(Ok(()), |error| write!(f, ": {error}"))
            }
            Self::VolatileServer { label, uptime, ttl } => write!(
                f,
                "{label} forgets locks when it restarts, and it started {uptime:?} ago: locks with a \
                 TTL of {ttl:?} may have two holders"
            ),
        }
    }
}
