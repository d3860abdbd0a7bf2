//! How long a node may take to answer: [`NodeTimeout`].

use std::time::Duration;

use crate::types::Ttl;

/// The rule for the node timeout of each lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NodeTimeout {
    /// The user has set this time.
    Fixed(Duration),
    /// A quarter of the TTL, which leaves time to repeat a renewal twice, but at most this time.
    AtMost(Duration),
}

impl NodeTimeout {
    /// The node timeout for locks with this TTL.
    pub(crate) fn for_ttl(self, ttl: Ttl) -> Duration {
        match self {
            Self::Fixed(timeout) => timeout,
            Self::AtMost(limit) => (ttl.get() / Self::PER_TTL).min(limit),
        }
    }

    /// How many default node timeouts fit into a TTL, at least.
    pub(crate) const PER_TTL: u32 = 4;
}

/// Outlasts the stalls of an ordinary server.
impl Default for NodeTimeout {
    fn default() -> Self {
        Self::AtMost(Duration::from_secs(2))
    }
}
