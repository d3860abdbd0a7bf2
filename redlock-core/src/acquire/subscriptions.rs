use std::{panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{Either, pending, ready, select, try_join_all},
    stream::{self, BoxStream, SelectAll, select_all, unfold},
};

use crate::{
    events::{Observer, Warning},
    fanout::{RedlockInner, catch_panic},
    node::{Capability, NodeError},
    rules::NodeSet,
    runtime::locked,
    types::{Moment, Notification, ResourceSet},
};

/// The notifications of all nodes about one lock.
///
/// The waiting task polls the subscriptions itself. A failed subscription is retried periodically.
/// It can delay an acquire, but never makes it fail.
pub(crate) struct Subscriptions {
    /// The events of all nodes, each with the index of its node.
    events: SelectAll<BoxStream<'static, (usize, SubscriptionEvent)>>,
    /// The nodes that have an active subscription for every resource of the lock.
    pub(crate) connected: NodeSet,
    /// The nodes that have not yet answered the first request to subscribe.
    pending: NodeSet,
    /// How many nodes are enough to be notified of every release.
    enough: usize,
}

pub(crate) enum SubscriptionEvent {
    Notification(Notification),
    /// The subscription is active. Notifications sent before this event may have been missed.
    Connected,
    /// The subscription has failed or ended. Notifications are missed until it reconnects.
    Disconnected,
}

impl RedlockInner {
    /// Waits until it is time to subscribe again after this many failures in a row.
    async fn pause_subscription(&self, failures: u32) {
        let longest = MIN_PAUSE
            .saturating_mul(1 << failures.min(16))
            .min(MAX_PAUSE);
        let random = f64::from(self.random_u32()) / f64::from(u32::MAX);
        let end = self.now().after(longest.mul_f64(1.0 - random / 2.0));
        self.runtime.sleep_until(end).await;
    }

    /// Warns observers, once, that this node sends no notifications.
    fn warn_if_silent(&self, index: usize, error: Option<NodeError>) {
        if self.observers.want_warnings() && locked(&self.warned_silent).insert(index) {
            let warning = Warning::NoNotifications {
                label: Arc::clone(&self.labels[index]),
                error,
            };
            self.observers.notify(Observer::warning, &warning);
        }
    }

    /// The events of one node. It is subscribed again whenever a connection has ended.
    fn subscribe(
        self: &Arc<Self>,
        index: usize,
        resources: &ResourceSet,
    ) -> BoxStream<'static, (usize, SubscriptionEvent)> {
        // The number of failures in a row, and when the last connection began.
        let first = (Arc::clone(self), resources.clone(), 0, None);
        let connections = unfold(
            first,
            move |(this, resources, mut failures, last)| async move {
                let now = this.now();
                if last.is_some_and(|last| now.since(last) >= STABLE_AFTER) {
                    failures = 0;
                }
                if last.is_some() || failures > 0 {
                    this.pause_subscription(failures).await;
                }
                let (node, label) = (&this.nodes[index], &this.labels[index]);
                let subscribe = |resource| catch_panic(label, node.subscribe(resource));
                let subscribed = try_join_all(resources.iter().map(subscribe)).await;
                let since = subscribed.is_ok().then(|| this.now());
                let events = match subscribed {
                    Ok(notifications) => until_disconnected(notifications),
                    Err(error) => {
                        if error.kind().is_permanent() {
                            // A permanent error needs an operator to fix it, so use the longest
                            // retry pause.
                            this.warn_if_silent(index, Some(error));
                            failures = MANY_FAILURES;
                        }
                        stream::iter([SubscriptionEvent::Disconnected]).boxed()
                    }
                };
                Some((events, (this, resources, failures.saturating_add(1), since)))
            },
        );
        connections
            .flatten()
            .map(move |event| (index, event))
            .boxed()
    }
}

/// The events of a new connection, until the notifications of one resource end.
fn until_disconnected(
    notifications: Vec<BoxStream<'static, Notification>>,
) -> BoxStream<'static, SubscriptionEvent> {
    let with_end = notifications.into_iter().map(|notifications| {
        let notifications = AssertUnwindSafe(notifications).catch_unwind();
        notifications
            .map(Result::ok)
            .chain(stream::iter([None]))
            .boxed()
    });
    let notifications = select_all(with_end).take_while(|next| ready(next.is_some()));
    stream::iter([SubscriptionEvent::Connected])
        .chain(
            notifications
                .filter_map(ready)
                .map(SubscriptionEvent::Notification),
        )
        .chain(stream::iter([SubscriptionEvent::Disconnected]))
        .boxed()
}

impl Subscriptions {
    /// Subscribes when it is first polled.
    pub(crate) fn new(inner: &Arc<RedlockInner>, resources: &ResourceSet) -> Self {
        let can_notify = |index: &usize| {
            inner.nodes[*index]
                .info()
                .supports(Capability::Notifications)
        };
        let pending: NodeSet = (0..inner.nodes.len()).filter(can_notify).collect();
        for index in inner.quorum.all().difference(pending).iter() {
            inner.warn_if_silent(index, None);
        }
        let events = pending
            .iter()
            .map(|index| inner.subscribe(index, resources))
            .collect();
        Self {
            events,
            connected: NodeSet::EMPTY,
            pending,
            enough: inner.quorum.blocking_minority(),
        }
    }

    /// Whether every majority contains a node that is subscribed.
    pub(crate) fn are_sufficient(&self) -> bool {
        self.connected.len() >= self.enough
    }

    /// Waits until enough nodes are subscribed, all nodes have answered, or `until` has passed.
    pub(crate) async fn connect(&mut self, inner: &RedlockInner, until: Moment) {
        let mut time = inner.runtime.sleep_until(until);
        while !self.are_sufficient() && !self.pending.is_empty() {
            let Either::Left(_) = select(pin!(self.next()), &mut time).await else {
                return;
            };
        }
    }

    /// Waits for the next event, and returns it with the index of its node.
    ///
    /// # Cancel safety
    ///
    /// No event is lost.
    pub(crate) async fn next(&mut self) -> (usize, SubscriptionEvent) {
        let Some((node, event)) = self.events.next().await else {
            return pending().await;
        };
        self.pending.remove(node);
        match event {
            SubscriptionEvent::Connected => self.connected.insert(node),
            SubscriptionEvent::Disconnected => self.connected.remove(node),
            SubscriptionEvent::Notification(_) => false,
        };
        (node, event)
    }

    /// Discards the buffered notifications, which the next attempt makes obsolete.
    pub(crate) fn discard(&mut self) {
        // Limited, because a faulty node may never stop sending.
        for _ in 0..MAX_DISCARDED {
            let Some(_) = self.next().now_or_never() else {
                return;
            };
        }
    }
}

/// A failure count that is high enough to select the longest retry pause.
const MANY_FAILURES: u32 = 16;

/// A subscription that lasts this long resets the failure count.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The most events that one call of `discard` skips. The buffers of the nodes usually contain far
/// fewer.
const MAX_DISCARDED: usize = 1024;

const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(30);
