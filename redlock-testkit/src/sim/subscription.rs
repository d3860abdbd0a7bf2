//! Notifications that travel over the simulated network: [`SimSubscription`].

use std::sync::{Arc, Mutex, Weak};

use redlock_core::{Notification, Resource};

use super::{
    mutex::lock,
    transport::{MessageKind, Transport},
};
use crate::notifications::{NotificationBuffer, NotificationSink, NotificationStream, SinkHandle};

/// A subscription with notifications that travel over the simulated network.
pub(super) struct SimSubscription {
    link: Arc<Transport>,
    /// All subscriptions on the same link, which are closed together with its connection.
    siblings: Arc<SimSubscriptions>,
    resource: Resource,
    buffer: Arc<NotificationBuffer>,
}

/// The subscriptions of one link.
#[derive(Default)]
pub(super) struct SimSubscriptions(Mutex<Vec<Weak<SimSubscription>>>);

impl SimSubscription {
    /// Creates the stream for a subscription that isn't registered with the node yet. Dropping the
    /// stream unsubscribes.
    pub(super) fn open(
        link: &Arc<Transport>,
        siblings: &Arc<SimSubscriptions>,
        resource: &Resource,
    ) -> NotificationStream {
        let buffer = Arc::new(NotificationBuffer::default());
        let subscription = Arc::new(Self {
            link: Arc::clone(link),
            siblings: Arc::clone(siblings),
            resource: resource.clone(),
            buffer: Arc::clone(&buffer),
        });
        siblings.add(&subscription);
        let link = Arc::clone(link);
        let resource = resource.clone();
        NotificationStream::new(buffer, subscription, move |subscriber| {
            link.unsubscribe(resource, subscriber.clone());
        })
    }

    /// Ends the stream immediately. The node finds out when the unsubscribe message arrives.
    fn close(self: Arc<Self>) {
        self.buffer.close();
        let link = Arc::clone(&self.link);
        let resource = self.resource.clone();
        let sink: Arc<dyn NotificationSink> = self;
        link.unsubscribe(resource, SinkHandle::new(&sink));
    }
}

impl NotificationSink for SimSubscription {
    fn notify(&self, notification: Notification) {
        let network = self.link.network();
        let random = self.link.sim.random();
        if self.link.is_partitioned() || random.chance(network.drop_notification) {
            return;
        }
        if random.chance(network.close_subscriptions) {
            return self.siblings.close_all();
        }
        let copies = if random.chance(network.duplicate_notification) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let connection = self.link.connection();
            let arrival = self.link.arrival(connection, MessageKind::Notification);
            let buffer = Arc::clone(&self.buffer);
            self.link
                .sim
                .at(arrival, move || buffer.notify(notification));
        }
    }

    /// Ends the stream even if the link is partitioned, since a client detects a dead connection on
    /// its own.
    fn close(&self) {
        let connection = self.link.connection();
        let arrival = self.link.arrival(connection, MessageKind::Notification);
        let buffer = Arc::clone(&self.buffer);
        self.link.sim.at(arrival, move || buffer.close());
    }
}

impl SimSubscriptions {
    fn add(&self, subscription: &Arc<SimSubscription>) {
        let mut all = lock(&self.0);
        all.retain(|subscription| subscription.strong_count() > 0);
        all.push(Arc::downgrade(subscription));
    }

    pub(super) fn close_all(&self) {
        let all = std::mem::take(&mut *lock(&self.0));
        for subscription in all.iter().filter_map(Weak::upgrade) {
            subscription.close();
        }
    }
}

#[cfg(test)]
mod tests;
