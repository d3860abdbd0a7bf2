use std::time::Duration;

use super::{ticket::Ticket, token::Token};

/// The state of a resource on one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum KeyState {
    /// The key does not exist on this node.
    Free,
    /// The key exists. Use [`held`](Self::held) to construct this variant.
    #[non_exhaustive]
    Held {
        /// The holder's token.
        token: Token,
        /// The time until the key expires, or `None` if it never expires or the node can't tell.
        /// Backends with one-second resolution round down.
        remaining: Option<Duration>,
    },
    /// The lock has been released and is reserved for the waiter with this ticket.
    Reserved(Ticket),
}

impl KeyState {
    /// Creates the state for a key that holds `token`. `remaining` is the time until it expires, if
    /// known.
    #[must_use]
    pub const fn held(token: Token, remaining: Option<Duration>) -> Self {
        Self::Held { token, remaining }
    }
}

/// A message telling waiters that a resource has been released on a node, or may be free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Notification {
    /// The ticket the node has reserved the resource for, or `None` to wake all waiters.
    pub next: Option<Ticket>,
}

impl Notification {
    /// The period after a node broadcasts a ticket to all of a resource's subscribers during which
    /// it may notify just the next waiter.
    pub const THROTTLE_INTERVAL: Duration = Duration::from_millis(100);

    /// Creates a notification for the waiter with the given ticket, or for all waiters if `next` is
    /// `None`.
    #[must_use]
    pub const fn new(next: Option<Ticket>) -> Self {
        Self { next }
    }
}
