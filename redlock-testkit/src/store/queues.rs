//! The queues of waiting processes, and their reservations.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeBounds,
};

use redlock_core::{Notification, Resource, Ticket};

use crate::clock::ServerTime;

/// The queues of one node. Times are the last millisecond in which something exists, as for keys.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    queues: BTreeMap<Resource, Queue>,
    reservations: BTreeMap<Resource, Reservation>,
}

#[derive(Debug, Default)]
struct Queue {
    tickets: BTreeSet<Ticket>,
    expires: u64,
    /// The first millisecond in which a release notifies all subscribers again.
    throttled_until: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    pub(crate) ticket: Ticket,
    pub(crate) expires: u64,
}

impl Queues {
    /// The tickets that wait for a resource, in order.
    pub(crate) fn tickets(
        &self,
        resource: &Resource,
        now: ServerTime,
    ) -> impl DoubleEndedIterator<Item = Ticket> {
        let queue = self
            .queues
            .get(resource)
            .filter(|queue| now.millis() <= queue.expires);
        queue
            .into_iter()
            .flat_map(|queue| queue.tickets.iter().copied())
    }

    pub(crate) fn reservation(&self, resource: &Resource, now: ServerTime) -> Option<Reservation> {
        self.reservations
            .get(resource)
            .copied()
            .filter(|found| now.millis() <= found.expires)
    }

    /// The resources in this range that have a reservation, or had one until it expired.
    pub(crate) fn reserved(
        &self,
        range: impl RangeBounds<Resource>,
    ) -> impl Iterator<Item = &Resource> {
        self.reservations.range(range).map(|(resource, _)| resource)
    }

    /// The numbers in the queue and the reservation.
    pub(crate) fn numbers(
        &self,
        resource: &Resource,
        now: ServerTime,
    ) -> impl Iterator<Item = u64> {
        let reserved = self
            .reservation(resource, now)
            .map(|reservation| reservation.ticket);
        self.tickets(resource, now)
            .chain(reserved)
            .map(Ticket::number)
    }

    /// Stores a ticket, unless it has the reservation.
    pub(crate) fn join(&mut self, resource: &Resource, ticket: Ticket, now: ServerTime) {
        if self.is_reserved_for(resource, ticket, now) {
            return;
        }
        let queue = self.queues.entry(resource.clone()).or_default();
        if queue.expires < now.millis() {
            queue.tickets.clear();
        }
        queue.expires = now.millis().saturating_add(QUEUE_LIFETIME_MILLIS);
        queue.tickets.insert(ticket);
        if queue.tickets.len() > MAX_TICKETS {
            queue.tickets.pop_last();
        }
    }

    /// Stores the ticket of an acquire that these resources have refused. If it already waits for
    /// one of them, it joins no other queue.
    pub(crate) fn refused(&mut self, resources: &[&Resource], ticket: Ticket, now: ServerTime) {
        for resource in resources {
            if self.tickets(resource, now).any(|other| other == ticket) {
                self.join(resource, ticket, now);
                return;
            }
        }
        for resource in resources {
            self.join(resource, ticket, now);
        }
    }

    /// Removes a ticket. Returns whether it had the reservation, which is removed too.
    pub(crate) fn leave(&mut self, resource: &Resource, ticket: Ticket, now: ServerTime) -> bool {
        if let Some(queue) = self.queues.get_mut(resource) {
            queue.tickets.remove(&ticket);
            if queue.tickets.is_empty() {
                self.queues.remove(resource);
            }
        }
        let had_reservation = self.is_reserved_for(resource, ticket, now);
        if had_reservation {
            self.reservations.remove(resource);
        }
        had_reservation
    }

    /// Records that the key of a resource was set for an acquire with this ticket.
    pub(crate) fn served(&mut self, resource: &Resource, ticket: Ticket, now: ServerTime) {
        let Some(reservation) = self.reservation(resource, now) else {
            self.remove(resource);
            return;
        };
        self.reservations.remove(resource);
        self.join(resource, reservation.ticket, now);
        self.leave(resource, ticket, now);
    }

    /// Reserves a resource for the first ticket, and returns that ticket.
    pub(crate) fn pass_on(&mut self, resource: &Resource, now: ServerTime) -> Option<Ticket> {
        let ticket = self.tickets(resource, now).next()?;
        self.leave(resource, ticket, now);
        let millis = u64::try_from(ticket.reservation().as_millis()).unwrap_or(u64::MAX);
        let expires = now.millis().saturating_add(millis);
        self.reservations
            .insert(resource.clone(), Reservation { ticket, expires });
        Some(ticket)
    }

    /// Starts a throttle interval, which ends early with its queue. Returns false if one is
    /// running.
    pub(crate) fn start_throttle_interval(&mut self, resource: &Resource, now: ServerTime) -> bool {
        let Some(queue) = self.queues.get_mut(resource) else {
            return true;
        };
        let has_ended = queue.throttled_until <= now.millis();
        if has_ended {
            queue.throttled_until = now.millis().saturating_add(THROTTLE_MILLIS);
        }
        has_ended
    }

    /// Deletes the queue and the reservation of a resource.
    pub(crate) fn remove(&mut self, resource: &Resource) {
        self.queues.remove(resource);
        self.reservations.remove(resource);
    }

    pub(crate) fn remove_expired(&mut self, now: ServerTime) {
        self.queues.retain(|_, queue| now.millis() <= queue.expires);
        self.reservations
            .retain(|_, reservation| now.millis() <= reservation.expires);
    }

    /// The number of stored queues and reservations, including expired ones.
    pub(crate) fn len(&self) -> usize {
        self.queues.len() + self.reservations.len()
    }

    fn is_reserved_for(&self, resource: &Resource, ticket: Ticket, now: ServerTime) -> bool {
        self.reservation(resource, now)
            .is_some_and(|reservation| reservation.ticket == ticket)
    }
}

const QUEUE_LIFETIME_MILLIS: u64 = 15_000;
const THROTTLE_MILLIS: u64 = Notification::THROTTLE_INTERVAL.as_millis() as u64;
const MAX_TICKETS: usize = 1024;
