use std::{collections::BTreeSet, time::Duration};

use redlock_core::Ticket;

use crate::time::StoreTime;

/// The tickets of the processes waiting for a resource. The queue expires as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    tickets: BTreeSet<Ticket>,
    /// The last microsecond before the queue expires.
    until: StoreTime,
}

impl Queue {
    /// Creates a queue, keeping only the lowest 1,024 tickets.
    pub fn new(tickets: BTreeSet<Ticket>, until: StoreTime) -> Self {
        let tickets = tickets.into_iter().take(MAX_TICKETS).collect();
        Self { tickets, until }
    }

    /// Returns the tickets in the order they will be served.
    pub const fn tickets(&self) -> &BTreeSet<Ticket> {
        &self.tickets
    }

    /// Returns the last microsecond before the queue expires, or `None` if it is empty.
    pub fn until(&self) -> Option<StoreTime> {
        (!self.tickets.is_empty()).then_some(self.until)
    }

    /// Returns this queue with the difference between `old` and `new` applied to it.
    #[must_use]
    pub fn with_diff(&self, old: &Self, new: &Self) -> Self {
        let removed = &old.tickets - &new.tickets;
        let added = &new.tickets - &old.tickets;
        Self::new(
            &(&self.tickets - &removed) | &added,
            self.until.max(new.until),
        )
    }

    pub(super) fn contains(&self, ticket: Ticket) -> bool {
        self.tickets.contains(&ticket)
    }

    pub(super) fn expire(&mut self, now: StoreTime) {
        if self.until < now {
            *self = Self::default();
        }
    }

    /// Adds a ticket. If it's already present, this only [renews](Self::renew) the queue.
    pub(super) fn insert(&mut self, ticket: Ticket, now: StoreTime) {
        let is_new = self.tickets.insert(ticket);
        let is_rejected =
            self.tickets.len() > MAX_TICKETS && self.tickets.pop_last() == Some(ticket);
        if is_new && !is_rejected {
            self.until = now.saturating_add(LIFETIME);
        }
        self.renew(now);
    }

    /// Pushes back the queue's expiry, but only every few seconds so that most polls don't write.
    pub(super) fn renew(&mut self, now: StoreTime) {
        if self
            .until()
            .is_some_and(|until| until.duration_since(now) < LIFETIME - RENEWAL_INTERVAL)
        {
            self.until = now.saturating_add(LIFETIME);
        }
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.tickets.remove(&ticket);
    }

    pub(super) fn pop(&mut self) -> Option<Ticket> {
        self.tickets.pop_first()
    }
}

const LIFETIME: Duration = Duration::from_secs(15);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_TICKETS: usize = 1024;
