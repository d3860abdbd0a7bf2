use std::time::Duration;

use super::{ticket::Ticket, token::Token};

/// The state of a resource on one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum KeyState {
    /// The node has no key.
    Free,
    /// The node has a key. Create this with [`held`](Self::held).
    #[non_exhaustive]
    Held {
        /// The holder's token.
        token: Token,
        /// The time until the key expires. `None` if it never expires, or if the node does not know
        /// it. A store that counts in seconds rounds it down.
        remaining: Option<Duration>,
    },
    /// The node keeps the released lock for the waiter with this ticket.
    Reserved(Ticket),
}

impl KeyState {
    /// The state of a key with this token, which expires after `remaining` if that is known.
    #[must_use]
    pub const fn held(token: Token, remaining: Option<Duration>) -> Self {
        Self::Held { token, remaining }
    }
}

/// A message from a node: a resource was released there, or may be free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Notification {
    /// The ticket for which the node has reserved the resource. `None` calls all waiters.
    pub next: Option<Ticket>,
}

impl Notification {
    /// How long a node may notify only the next waiter, after it has named a ticket to all
    /// subscribers of a resource.
    pub const THROTTLE_INTERVAL: Duration = Duration::from_millis(100);

    /// Creates a notification for the waiter with this ticket, or for all.
    #[must_use]
    pub const fn new(next: Option<Ticket>) -> Self {
        Self { next }
    }
}
