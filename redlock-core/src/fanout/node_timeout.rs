//! The time limit for a node's response.

use std::time::Duration;

use crate::types::Ttl;

/// Determines the node timeout for each lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NodeTimeout {
    /// A timeout configured by the user.
    Fixed(Duration),
    /// A quarter of the TTL, capped at this duration. This leaves time to retry a renewal twice.
    AtMost(Duration),
}

impl NodeTimeout {
    /// Returns the node timeout for a lock with the given TTL.
    pub(crate) fn for_ttl(self, ttl: Ttl) -> Duration {
        match self {
            Self::Fixed(timeout) => timeout,
            Self::AtMost(limit) => (ttl.get() / Self::PER_TTL).min(limit),
        }
    }

    /// The minimum ratio of the TTL to the default node timeout.
    pub(crate) const PER_TTL: u32 = 4;
}

/// The default cap is long enough to ride out routine server stalls.
impl Default for NodeTimeout {
    fn default() -> Self {
        Self::AtMost(Duration::from_secs(2))
    }
}
