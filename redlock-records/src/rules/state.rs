use redlock_core::{Fence, KeyState, LockEntry, Resource, Ticket, Token, Vote};

use super::{clock::Clock, queue::Queue};
use crate::time::StoreTime;

/// Everything a node knows about a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// Determines which client holds the resource.
    pub lock: Lock,
    /// The wait queue. Losing it only affects the order in which waiters are served.
    pub queue: Queue,
}

/// A resource's holder, fencing counter and reservation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// The holder's token and expiry.
    pub hold: Option<Expiring<Token>>,
    /// The fencing counter, which never decreases and outlives the hold.
    pub counter: Option<Fence>,
    /// The next holder's ticket. Always `None` while the resource is held.
    pub reservation: Option<Expiring<Ticket>>,
}

/// A value with an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiring<T> {
    /// The value.
    pub value: T,
    /// The last microsecond before the value expires.
    pub until: StoreTime,
}

impl<T> Expiring<T> {
    pub(crate) const fn new(value: T, until: StoreTime) -> Self {
        Self { value, until }
    }
}

impl State {
    /// Removes anything that has expired. This must be called before any other method.
    pub fn expire(&mut self, now: StoreTime) {
        self.lock.hold.take_if(|hold| hold.until < now);
        self.lock.reservation.take_if(|next| next.until < now);
        self.queue.expire(now);
    }

    /// Returns the holder's token, if any.
    pub fn holder(&self) -> Option<&Token> {
        self.lock.hold.as_ref().map(|hold| &hold.value)
    }

    /// Returns the ticket that the resource is reserved for, if any.
    pub fn reserved_for(&self) -> Option<Ticket> {
        self.lock.reservation.map(|next| next.value)
    }

    /// Returns `true` if an acquire with this ticket would take the resource.
    pub fn is_free_for(&self, ticket: Option<Ticket>) -> bool {
        let can_claim = |next| ticket.is_some_and(|ticket| ticket <= next);
        self.lock.hold.is_none() && self.reserved_for().is_none_or(can_claim)
    }

    /// Returns the response for [`LockNode::inspect`](redlock_core::LockNode::inspect).
    pub fn inspect(&self, clock: Clock) -> KeyState {
        match (&self.lock.hold, self.reserved_for()) {
            (Some(hold), _) => KeyState::held(hold.value.clone(), clock.remaining(hold.until)),
            (None, Some(ticket)) => KeyState::Reserved(ticket),
            (None, None) => KeyState::Free,
        }
    }

    /// Returns the entry for [`LockNode::list`](redlock_core::LockNode::list), or `None` if the
    /// resource is free.
    pub fn entry(&self, resource: Resource, clock: Clock) -> Option<LockEntry> {
        let hold = self.lock.hold.as_ref();
        let remaining = hold.and_then(|hold| clock.remaining(hold.until));
        let entry = LockEntry::new(resource, self.holder().cloned(), remaining);
        (!self.is_free_for(None)).then(|| entry.with_waiting(self.queue.tickets().len()))
    }

    /// Removes a ticket, passing its reservation (if any) to the next in line.
    pub fn leave(&mut self, ticket: Ticket, now: StoreTime) {
        self.queue.remove(ticket);
        if self.reserved_for() == Some(ticket) {
            self.reserve_for_next(now);
        }
    }

    /// Clears everything except the fencing counter and returns the former holder's token.
    pub fn reset(&mut self) -> Option<Token> {
        self.queue = Queue::default();
        self.lock.reservation = None;
        self.lock.hold.take().map(|hold| hold.value)
    }

    /// Returns a refusal if the resource is held by another token or reserved for an earlier
    /// ticket.
    pub(super) fn refusal(
        &self,
        token: &Token,
        ticket: Option<Ticket>,
        clock: Clock,
    ) -> Option<Vote> {
        let (holder, until) = match (&self.lock.hold, self.lock.reservation) {
            (Some(hold), _) if hold.value != *token => (hold.value.fingerprint(), hold.until),
            (None, Some(next)) if !self.is_free_for(ticket) => {
                (next.value.fingerprint(), next.until)
            }
            _ => return None,
        };
        Some(Vote::held_by(holder, clock.remaining(until)))
    }

    /// Takes a resource that [is free](Self::is_free_for) for this ticket.
    pub(super) fn grant(&mut self, hold: Expiring<Token>, ticket: Option<Ticket>, now: StoreTime) {
        self.lock.hold = Some(hold);
        let Some(ticket) = ticket else { return };
        match self.lock.reservation.take() {
            Some(next) if next.value == ticket => self.queue.renew(now),
            Some(displaced) => self.queue.insert(displaced.value, now),
            // No reservation means a lock expired. Waiters that are still alive will rejoin.
            None => self.queue = Queue::default(),
        }
        self.queue.remove(ticket);
    }

    /// Enqueues a ticket, unless the resource is already reserved for it.
    pub(super) fn join(&mut self, ticket: Ticket, now: StoreTime) {
        if self.reserved_for() != Some(ticket) {
            self.queue.insert(ticket, now);
        }
    }

    /// Reserves an unheld resource for the first ticket in the queue, if any.
    pub(super) fn reserve_for_next(&mut self, now: StoreTime) {
        let reserve = |next: Ticket| Expiring::new(next, now.saturating_add(next.reservation()));
        self.lock.reservation = self.queue.pop().map(reserve);
    }

    /// Returns the numbers of all queued tickets and the reserved one.
    pub(super) fn ticket_numbers(&self) -> impl Iterator<Item = u64> {
        let tickets = self.queue.tickets().iter().copied();
        tickets.chain(self.reserved_for()).map(Ticket::number)
    }
}
