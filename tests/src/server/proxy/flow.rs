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
    /// If requests are lost, the server seems to accept connections and never answer.
    Drop,
    /// This many bytes are forwarded, and then the connection is closed, for example in the middle
    /// of a reply.
    ///
    /// This happens to one connection. Then the flow is [`Pass`](Self::Pass) again.
    CutAfter(usize),
    /// Bytes are forwarded after this delay. Bytes that arrive in the meantime start their own
    /// delay afterwards.
    Delay(Duration),
    /// Each connection forwards single bytes at this rate per second.
    Throttle(NonZeroU32),
}

/// What a [`Proxy`](super::Proxy) has received since its start.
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

/// The number of bytes in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// Bytes that the proxy has received.
    pub arrived: u64,
    /// Bytes that the proxy has forwarded. The count is updated afterwards, so a reply may arrive
    /// before its request is counted.
    pub passed: u64,
    /// Bytes that were [lost](Flow::Drop).
    pub lost: u64,
}

impl Traffic {
    /// The bytes in this direction.
    #[must_use]
    pub const fn of(&self, direction: Direction) -> Count {
        match direction {
            Direction::Requests => self.requests,
            Direction::Replies => self.replies,
        }
    }

    pub(super) const fn of_mut(&mut self, direction: Direction) -> &mut Count {
        match direction {
            Direction::Requests => &mut self.requests,
            Direction::Replies => &mut self.replies,
        }
    }
}
