use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{pending, ready, try_join_all},
    select_biased,
    stream::{self, BoxStream, SelectAll, select_all, unfold},
};

use crate::{
    fanout::{Nodes, catch_panic},
    node::{Capability, SubscribeRequest},
    rules::NodeSet,
    types::{Moment, Notification, ResourceSet},
};

/// Subscriptions to one lock's notifications across all nodes.
///
/// The waiting task polls the subscriptions directly. Failed subscriptions are retried
/// periodically, and can delay an acquisition but never cause it to fail.
pub(crate) struct Subscriptions {
    /// The merged events from all nodes, tagged with the node's index.
    events: SelectAll<BoxStream<'static, (usize, SubscriptionEvent)>>,
    /// The nodes that have an active subscription for every resource of the lock.
    pub(super) connected: NodeSet,
    /// The nodes that haven't responded to the initial subscription request yet.
    pending: NodeSet,
    /// The number of subscribed nodes needed to hear about every release.
    required: usize,
    /// The ID of this process's current or future ticket.
    pub(super) ticket_id: Option<u32>,
    /// When the last subscription or notification arrived, which may have started a throttle
    /// interval.
    pub(super) last_notified_at: Moment,
    nodes: Arc<Nodes>,
}

pub(crate) enum SubscriptionEvent {
    Notification(Notification),
    /// The subscription is active. Notifications sent before this event may have been missed.
    Connected,
    /// The subscription failed or was closed. Notifications are missed until it reconnects.
    Disconnected,
}

impl Subscriptions {
    /// Creates the subscriptions. Nothing is sent until they are first polled.
    pub(crate) fn new(nodes: &Arc<Nodes>, resources: &ResourceSet, ticket_id: Option<u32>) -> Self {
        let can_notify = |index: &usize| nodes[*index].info().supports(Capability::Notifications);
        let pending: NodeSet = (0..nodes.count()).filter(can_notify).collect();
        for index in nodes.quorum.all().difference(pending).iter() {
            if nodes[index].info().notifications_unconfigured() {
                nodes.warn_no_notifications(index, None);
            }
        }
        let events = pending
            .iter()
            .map(|index| NodeSubscription::events(nodes, index, resources, ticket_id))
            .collect();
        Self {
            events,
            connected: NodeSet::EMPTY,
            pending,
            required: nodes.quorum.blocking_minority(),
            ticket_id,
            last_notified_at: Moment::ORIGIN,
            nodes: Arc::clone(nodes),
        }
    }

    /// Returns `true` if every possible quorum includes a subscribed node.
    pub(super) fn are_sufficient(&self) -> bool {
        self.connected.len() >= self.required
    }

    /// Waits until enough nodes are subscribed, every node has responded, or `until` is reached.
    pub(super) async fn connect(&mut self, until: Moment) {
        let mut timer = self.nodes.timer(until).fuse();
        while !self.are_sufficient() && !self.pending.is_empty() {
            select_biased! {
                _ = self.next().fuse() => {}
                () = timer => return,
            }
        }
    }

    /// Waits for the next event and returns it along with the node's index.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future never loses an event.
    pub(crate) async fn next(&mut self) -> (usize, SubscriptionEvent) {
        let Some((node, event)) = self.events.next().await else {
            return pending().await;
        };
        self.pending.remove(node);
        if let SubscriptionEvent::Connected
        | SubscriptionEvent::Notification(Notification { next: Some(_) }) = event
        {
            self.last_notified_at = self.nodes.now();
        }
        match event {
            SubscriptionEvent::Connected => self.connected.insert(node),
            SubscriptionEvent::Disconnected => self.connected.remove(node),
            SubscriptionEvent::Notification(_) => false,
        };
        (node, event)
    }

    /// Discards the buffered notifications, which the next attempt makes obsolete.
    pub(super) fn discard(&mut self) {
        // Bound the loop, since a faulty node might never stop sending.
        for _ in 0..MAX_DISCARDED {
            if self.next().now_or_never().is_none() {
                return;
            }
        }
    }
}

/// A subscription to a single node that resubscribes whenever its connection closes.
struct NodeSubscription {
    nodes: Arc<Nodes>,
    index: usize,
    resources: ResourceSet,
    ticket_id: Option<u32>,
    /// The number of consecutive connections that failed or were short-lived.
    failures: u32,
    /// When the last connection was established, or `None` if connecting failed.
    connected_at: Option<Moment>,
}

impl NodeSubscription {
    /// Returns a stream of one node's events, tagged with its index.
    fn events(
        nodes: &Arc<Nodes>,
        index: usize,
        resources: &ResourceSet,
        ticket_id: Option<u32>,
    ) -> BoxStream<'static, (usize, SubscriptionEvent)> {
        let subscription = Self {
            nodes: Arc::clone(nodes),
            index,
            resources: resources.clone(),
            ticket_id,
            failures: 0,
            connected_at: None,
        };
        let connections = unfold(subscription, |mut subscription| async move {
            let events = subscription.next_connection().await;
            Some((events, subscription))
        });
        connections
            .flatten()
            .map(move |event| (index, event))
            .boxed()
    }

    /// Subscribes, backing off first if this is a reconnect. The returned stream yields events
    /// until the connection closes.
    async fn next_connection(&mut self) -> BoxStream<'static, SubscriptionEvent> {
        let is_first = self.failures == 0;
        if let Some(connected_at) = self.connected_at.take()
            && self.nodes.now().duration_since(connected_at) >= STABLE_AFTER
        {
            self.failures = 1;
        }
        if !is_first {
            self.backoff().await;
        }
        let node = &self.nodes[self.index];
        let label = &self.nodes.labels[self.index];
        let request = |resource| SubscribeRequest::new(resource, self.ticket_id);
        let requests: Vec<_> = self.resources.iter().cloned().map(request).collect();
        let subscribe = |request| catch_panic(label, node.subscribe(request));
        let events = match try_join_all(requests.iter().map(subscribe)).await {
            Ok(notifications) => {
                self.connected_at = Some(self.nodes.now());
                until_disconnected(notifications)
            }
            Err(error) => {
                if error.kind().is_permanent() {
                    // This needs an operator's attention, so skip to the maximum backoff.
                    self.nodes.warn_no_notifications(self.index, Some(error));
                    self.failures = MAX_BACKOFF_FAILURES;
                }
                stream::iter([SubscriptionEvent::Disconnected]).boxed()
            }
        };
        self.failures = self.failures.saturating_add(1);
        events
    }

    /// Waits before resubscribing, using exponential backoff with jitter.
    async fn backoff(&self) {
        let doublings = self.failures.saturating_sub(1).min(16);
        let max_delay = INITIAL_BACKOFF
            .saturating_mul(1 << doublings)
            .min(MAX_BACKOFF);
        let random = f64::from(self.nodes.random_u32()) / f64::from(u32::MAX);
        let retry_at = self
            .nodes
            .now()
            .saturating_add(max_delay.mul_f64(1.0 - random / 2.0));
        self.nodes.runtime.sleep_until(retry_at).await;
    }
}

/// Merges a new connection's notifications into one event stream, which disconnects as soon as any
/// resource's stream ends.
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

/// A failure count high enough to select the maximum backoff.
const MAX_BACKOFF_FAILURES: u32 = 16;

/// A subscription that lasts this long resets the failure count.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of events that `discard` skips at a time. Nodes usually buffer far fewer.
const MAX_DISCARDED: usize = 1024;

const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
