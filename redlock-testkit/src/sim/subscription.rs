use std::sync::{Arc, Mutex, PoisonError, Weak};

use redlock_core::{Notification, Resource};

use super::link::{LinkState, MessageKind};
use crate::notifications::{NotificationBuffer, NotificationSink, NotificationStream, SinkHandle};

/// A subscription with notifications that travel over the simulated network.
pub(super) struct SimSubscription {
    link: Arc<LinkState>,
    resource: Resource,
    buffer: Arc<NotificationBuffer>,
}

/// The subscriptions of one link.
#[derive(Default)]
pub(super) struct SimSubscriptions(Mutex<Vec<Weak<SimSubscription>>>);

impl SimSubscription {
    /// A stream for a subscription that the node does not have yet. Dropping it unsubscribes.
    pub(super) fn open(link: &Arc<LinkState>, resource: &Resource) -> NotificationStream {
        let buffer = Arc::new(NotificationBuffer::default());
        let subscription = Arc::new(Self {
            link: Arc::clone(link),
            resource: resource.clone(),
            buffer: Arc::clone(&buffer),
        });
        link.subscriptions.add(&subscription);
        let (link, resource) = (Arc::clone(link), resource.clone());
        NotificationStream::new(buffer, subscription, move |subscriber| {
            link.unsubscribe(resource, subscriber.clone());
        })
    }

    /// Ends the stream at once. The node notices it when the message arrives.
    fn close(self: Arc<Self>) {
        self.buffer.end();
        let (link, resource) = (Arc::clone(&self.link), self.resource.clone());
        let sink: Arc<dyn NotificationSink> = self;
        link.unsubscribe(resource, SinkHandle::new(&sink));
    }
}

impl NotificationSink for SimSubscription {
    fn notify(&self, notification: Notification) {
        let (network, random) = (self.link.network(), self.link.sim.random());
        if self.link.is_cut() || random.chance(network.lose_notification) {
            return;
        }
        if random.chance(network.end_streams) {
            return self.link.subscriptions.close_all();
        }
        let copies = if random.chance(network.duplicate_notification) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let arrival = self
                .link
                .arrival(self.link.connection(), MessageKind::Notification);
            let buffer = Arc::clone(&self.buffer);
            self.link
                .sim
                .at(arrival, move || buffer.notify(notification));
        }
    }

    /// Ends the stream, even if the link is cut: a client notices by itself that a connection is
    /// dead.
    fn end(&self) {
        let arrival = self
            .link
            .arrival(self.link.connection(), MessageKind::Notification);
        let buffer = Arc::clone(&self.buffer);
        self.link.sim.at(arrival, move || buffer.end());
    }
}

impl SimSubscriptions {
    fn add(&self, subscription: &Arc<SimSubscription>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|subscription| subscription.strong_count() > 0);
        all.push(Arc::downgrade(subscription));
    }

    pub(super) fn close_all(&self) {
        let all = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        all.iter()
            .filter_map(Weak::upgrade)
            .for_each(SimSubscription::close);
    }
}

#[cfg(test)]
mod tests;
