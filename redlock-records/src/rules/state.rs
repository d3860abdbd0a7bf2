use redlock_core::{Fence, KeyState, LockEntry, Resource, Ticket, Token, Vote};

use super::{clock::Clock, queue::Queue};
use crate::time::StoreTime;

/// All that a node knows about one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The part that decides which client holds the resource.
    pub lock: Lock,
    /// The part that waiters change. If it is lost, only their order suffers.
    pub queue: Queue,
}

/// The holder of a resource, its fence counter and its reservation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// The token of the holder, and when its lock expires.
    pub hold: Option<Expiring<Token>>,
    /// The fence counter. It never decreases, and outlives the hold.
    pub counter: Option<Fence>,
    /// The ticket of the next holder. There is none while the resource is held.
    pub reservation: Option<Expiring<Ticket>>,
}

/// A value that exists for a limited time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiring<T> {
    /// The value.
    pub value: T,
    /// The last microsecond in which it exists.
    pub until: StoreTime,
}

impl<T> Expiring<T> {
    pub(crate) const fn new(value: T, until: StoreTime) -> Self {
        Self { value, until }
    }
}

impl State {
    /// Removes what has expired. All other methods expect that this has been done.
    pub fn expire(&mut self, now: StoreTime) {
        self.lock.hold.take_if(|hold| hold.until < now);
        self.lock.reservation.take_if(|next| next.until < now);
        self.queue.expire(now);
    }

    /// The token that holds the resource.
    pub fn holder(&self) -> Option<&Token> {
        self.lock.hold.as_ref().map(|hold| &hold.value)
    }

    /// The ticket that has the reservation.
    pub fn reserved_for(&self) -> Option<Ticket> {
        self.lock.reservation.map(|next| next.value)
    }

    /// Whether an acquire with this ticket would take the resource.
    pub fn is_free_for(&self, ticket: Option<Ticket>) -> bool {
        let can_claim = |next| ticket.is_some_and(|ticket| ticket <= next);
        self.lock.hold.is_none() && self.reserved_for().is_none_or(can_claim)
    }

    /// The answer to [`LockNode::inspect`](redlock_core::LockNode::inspect).
    pub fn inspect(&self, clock: Clock) -> KeyState {
        match (&self.lock.hold, self.reserved_for()) {
            (Some(hold), _) => KeyState::held(hold.value.clone(), clock.remaining(hold.until)),
            (None, Some(ticket)) => KeyState::Reserved(ticket),
            (None, None) => KeyState::Free,
        }
    }

    /// The entry for [`LockNode::list`](redlock_core::LockNode::list), unless the resource is free.
    pub fn entry(&self, resource: Resource, clock: Clock) -> Option<LockEntry> {
        let hold = self.lock.hold.as_ref();
        let remaining = hold.and_then(|hold| clock.remaining(hold.until));
        let entry = LockEntry::new(resource, self.holder().cloned(), remaining);
        (!self.is_free_for(None)).then(|| entry.with_waiting(self.queue.tickets().len()))
    }

    /// Removes a ticket. If it had the reservation, that passes to the next one.
    pub fn leave(&mut self, ticket: Ticket, now: StoreTime) {
        self.queue.remove(ticket);
        if self.reserved_for() == Some(ticket) {
            self.pass_on(now);
        }
    }

    /// Deletes everything but the counter, and returns the token of the holder.
    pub fn reset(&mut self) -> Option<Token> {
        self.queue = Queue::default();
        self.lock.reservation = None;
        self.lock.hold.take().map(|hold| hold.value)
    }

    /// Returns a refusal if another token holds the resource, or an earlier ticket has the reservation.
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
            // A lock has expired, so the waiters that are still alive will send their tickets again.
            None => self.queue = Queue::default(),
        }
        self.queue.remove(ticket);
    }

    /// Stores a ticket, unless it has the reservation.
    pub(super) fn join(&mut self, ticket: Ticket, now: StoreTime) {
        if self.reserved_for() != Some(ticket) {
            self.queue.insert(ticket, now);
        }
    }

    /// Reserves a resource without a holder for the first ticket, if there is one.
    pub(super) fn pass_on(&mut self, now: StoreTime) {
        let reserve = |next: Ticket| Expiring::new(next, now.after(next.reservation()));
        self.lock.reservation = self.queue.pop().map(reserve);
    }

    /// The numbers of the tickets in the queue and the reservation.
    pub(super) fn ticket_numbers(&self) -> impl Iterator<Item = u64> {
        let tickets = self.queue.tickets().iter().copied();
        tickets.chain(self.reserved_for()).map(Ticket::number)
    }
}
