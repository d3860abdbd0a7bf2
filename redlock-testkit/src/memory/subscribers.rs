//! Pub/sub for an in-memory node: [`Subscribers`].

use std::{collections::BTreeMap, mem};

use redlock_core::{Notification, Resource, Ticket};

use crate::notifications::SinkHandle;

/// A node's subscriptions, and the faults to inject into its notifications.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    /// The subscribers for each resource, with their ticket IDs.
    subscriptions: BTreeMap<Resource, Vec<(SinkHandle, Option<u32>)>>,
    /// Whether permission to use notifications has been revoked.
    pub(super) forbidden: bool,
    /// The number of upcoming notifications to drop.
    pub(super) to_drop: u64,
    /// The number of upcoming notifications to duplicate.
    pub(super) to_duplicate: u64,
    /// The notifications held back so far. `None` while notifications are delivered normally.
    held_back: Option<Vec<Message>>,
    /// Messages to send once the node's mutex is released.
    outgoing: Vec<Message>,
}

/// A message for subscribers. Release the node's mutex before sending it, because subscribers may
/// call the node.
#[derive(Clone, Debug)]
pub(super) enum Message {
    Notification(Notification, Vec<SinkHandle>),
    /// The subscriptions were closed.
    Close(Vec<SinkHandle>),
}

impl Subscribers {
    /// Adds a subscription, unless the subscriber was dropped. Adding it twice has no effect.
    pub(super) fn add(
        &mut self,
        resource: &Resource,
        ticket_id: Option<u32>,
        subscriber: SinkHandle,
    ) {
        if subscriber.sink().is_some() {
            let subscribers = self.subscriptions.entry(resource.clone()).or_default();
            let subscriber = (subscriber, ticket_id);
            if !subscribers.contains(&subscriber) {
                subscribers.push(subscriber);
            }
        }
    }

    pub(super) fn remove(&mut self, resource: &Resource, subscriber: &SinkHandle) {
        if let Some(subscribers) = self.subscriptions.get_mut(resource) {
            subscribers.retain(|(other, _)| other != subscriber);
            if subscribers.is_empty() {
                self.subscriptions.remove(resource);
            }
        }
    }

    /// Notifies all subscribers of a resource, or only the one with the `recipient` ticket.
    pub(super) fn notify(
        &mut self,
        resource: &Resource,
        notification: Notification,
        recipient: Option<Ticket>,
    ) {
        let Some(subscribers) = self.subscriptions.get(resource) else {
            return;
        };
        let subscribers = subscribers
            .iter()
            .filter(|(_, id)| recipient.is_none_or(|ticket| *id == Some(ticket.id())))
            .map(|(subscriber, _)| subscriber.clone())
            .collect();
        let copies = if try_decrement(&mut self.to_drop) {
            0
        } else if try_decrement(&mut self.to_duplicate) {
            2
        } else {
            1
        };
        let messages = vec![Message::Notification(notification, subscribers); copies];
        match &mut self.held_back {
            Some(held_back) => held_back.extend(messages),
            None => self.outgoing.extend(messages),
        }
    }

    /// Closes all subscriptions and discards any notifications that were held back.
    pub(super) fn close_all(&mut self) {
        if let Some(held_back) = &mut self.held_back {
            held_back.clear();
        }
        let closed = mem::take(&mut self.subscriptions)
            .into_values()
            .flatten()
            .map(|(subscriber, _)| subscriber)
            .collect();
        self.outgoing.push(Message::Close(closed));
    }

    pub(super) fn hold_back(&mut self) {
        self.held_back.get_or_insert_default();
    }

    /// Delivers the held notifications, and stops holding back new ones.
    pub(super) fn deliver(&mut self) {
        if let Some(held_back) = self.held_back.take() {
            self.outgoing.extend(held_back);
        }
    }

    pub(super) fn count(&self, resource: &Resource) -> usize {
        self.subscriptions.get(resource).map_or(0, Vec::len)
    }

    pub(super) fn take_outgoing(&mut self) -> Vec<Message> {
        mem::take(&mut self.outgoing)
    }
}

impl Message {
    pub(super) fn send(self) {
        match self {
            Self::Notification(notification, subscribers) => {
                for sink in subscribers.iter().filter_map(SinkHandle::sink) {
                    sink.notify(notification);
                }
            }
            Self::Close(subscribers) => {
                for sink in subscribers.iter().filter_map(SinkHandle::sink) {
                    sink.close();
                }
            }
        }
    }
}

/// Decrements `count`, saturating at zero. Returns `true` if it was positive.
const fn try_decrement(count: &mut u64) -> bool {
    let was_positive = *count > 0;
    *count = count.saturating_sub(1);
    was_positive
}
