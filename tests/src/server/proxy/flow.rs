//! The proxy's fault modes and traffic counters.

use std::{num::NonZeroU32, time::Duration};

/// The direction of data through a [`Proxy`](super::Proxy).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From clients to the server.
    Requests,
    /// From the server to clients.
    Replies,
}

/// What a [`Proxy`](super::Proxy) does with bytes in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Flow {
    /// Bytes are forwarded.
    #[default]
    Pass,
    /// Bytes are held back until the flow changes.
    Hold,
    /// Bytes are discarded. The connection stays open until the flow changes, and is then closed.
    ///
    /// Dropping requests makes the server appear to accept connections but never respond.
    Drop,
    /// This many bytes are forwarded, and then the connection is closed, for example in the middle
    /// of a reply.
    ///
    /// Only one connection is affected, after which the flow reverts to [`Pass`](Self::Pass).
    CutAfter(usize),
    /// Bytes are forwarded after this delay. For bytes that arrive in the meantime, the delay only
    /// starts once the previous one has elapsed.
    Delay(Duration),
    /// Each connection forwards one byte at a time, at this many bytes per second.
    Throttle(NonZeroU32),
}

/// A [`Proxy`](super::Proxy)'s cumulative traffic counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// Bytes from clients.
    pub requests: Count,
    /// Bytes from the server.
    pub replies: Count,
    /// The number of connections.
    pub connections: u64,
}

/// Byte counts for one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// Bytes that the proxy has received.
    pub arrived: u64,
    /// How many reads those bytes took, which is at least one per round trip.
    pub reads: u64,
    /// Bytes that the proxy has forwarded. This is updated after the write, so a reply may arrive
    /// before its request is counted.
    pub passed: u64,
    /// Bytes that were [dropped](Flow::Drop).
    pub lost: u64,
}

impl Traffic {
    /// Returns the byte counts for `direction`.
    #[must_use]
    pub const fn of(&self, direction: Direction) -> Count {
        match direction {
            Direction::Requests => self.requests,
            Direction::Replies => self.replies,
        }
    }

    pub(super) const fn count_mut(&mut self, direction: Direction) -> &mut Count {
        match direction {
            Direction::Requests => &mut self.requests,
            Direction::Replies => &mut self.replies,
        }
    }
}
