//! Release notifications for [`Node`], with injectable defects.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, channel::mpsc, stream, stream::BoxStream};
use redlock_core::{
    KeyState, LockNode, NodeError, Notification, Resource, Ticket, Token, Ttl, Vote,
};
use redlock_testkit::NodeExt;

use crate::conformance::{
    defect::Defect::{self, *},
    node::Node,
    store::Store,
};

impl Node {
    pub(crate) async fn release_one_and_notify(
        &self,
        resource: &Resource,
        token: &Token,
    ) -> Result<Vote, NodeError> {
        let vote = match self.has(NotifyingReleaseIgnoresTheToken) {
            true => {
                let reached = self.reach(resource).await?;
                reached
                    .iter()
                    .for_each(|resource| self.store.locks.evict(resource));
                Vote::granted()
            }
            false => self.release_one(resource, token).await?,
        };
        if vote != Vote::granted() && !self.has(RefusedReleasesNotify) {
            return Ok(vote);
        }
        if !self.has(ReleasesNeverNotify) {
            self.store.notify(&self.channel(resource)).await?;
        }
        Ok(vote)
    }

    pub(crate) async fn open_stream(
        &self,
        resource: &Resource,
        ticket_id: Option<u32>,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let ticket_id = ticket_id.filter(|_| !self.has(TheNextWaiterIsNotNotified));
        let locks = self.store.locks.clone();
        let channel = self.channel(resource);
        let leak = LeaksSubscription::new(self, DroppedSubscribesLeak, &channel);
        let reached = self.reach(resource).await;
        leak.cancel();
        if reached?.is_none() {
            return Ok(stream::pending().boxed());
        }
        let existing_subscribers = locks.subscription_count(&channel);
        let leak = LeaksSubscription::new(self, SubscriptionsNeverEnd, &channel);
        let stream = match self.has(SubscribeReturnsTooEarly) {
            true => async move {
                locks
                    .subscribe_to(&channel, ticket_id)
                    .await
                    .expect("the store is reachable")
            }
            .flatten_stream()
            .boxed(),
            false => locks.subscribe_to(&channel, ticket_id).await?,
        };
        Ok(match self.defect {
            Some(OnlyTheFirstSubscriberIsNotified) if existing_subscribers > 0 => {
                stream::pending().boxed()
            }
            Some(NotificationsHaveWrongTicket) => {
                let next = Some(Ticket::after(0, 7, Duration::ZERO));
                stream.map(move |_| Notification::new(next)).boxed()
            }
            Some(ThrottleIntervalsNeverEnd) if ticket_id.is_none() => stream
                .enumerate()
                .filter(|(index, found)| std::future::ready(*index == 0 || found.next.is_none()))
                .map(|(_, found)| found)
                .boxed(),
            Some(DroppingAStreamEndsAll) => {
                let guard = ClosesAllStreams(Arc::clone(&self.store));
                with_guard(stream, guard)
            }
            Some(KeepsAllNotifications) => {
                let (sender, receiver) = mpsc::unbounded();
                tokio::spawn(stream.map(Ok).forward(sender));
                receiver.boxed()
            }
            Some(SlowReadersLoseEverything) => stream
                .ready_chunks(100)
                .filter(|chunk| std::future::ready(chunk.len() < 4))
                .flat_map(stream::iter)
                .boxed(),
            _ => with_guard(stream, leak),
        })
    }

    /// Returns the channel on which `resource`'s subscribers are notified.
    fn channel(&self, resource: &Resource) -> Resource {
        let name = resource.as_str();
        let plain: String = name
            .chars()
            .filter(|letter| letter.is_alphanumeric())
            .collect();
        match self.has(ChannelsIgnorePunctuation) && !plain.is_empty() {
            true => Resource::new(plain).expect("the name is not empty"),
            false => resource.clone(),
        }
    }
}

impl Store {
    pub(crate) async fn notify(&self, channel: &Resource) -> Result<(), NodeError> {
        let KeyState::Held {
            token, remaining, ..
        } = self.locks.inspect(channel).await?
        else {
            return self.locks.notify(channel).await;
        };
        // A reset is the only way to notify subscribers while the lock is held.
        self.locks.reset(channel).await?;
        let ttl = remaining
            .and_then(|time| Ttl::new(time).ok())
            .unwrap_or(Ttl::MIN);
        self.locks.acquire(channel, &token, ttl).await.map(drop)
    }
}

/// Wraps `stream` so that `guard` is dropped along with it.
fn with_guard<T: Send + 'static>(
    stream: BoxStream<'static, Notification>,
    guard: T,
) -> BoxStream<'static, Notification> {
    stream.inspect(move |_| _ = &guard).boxed()
}

/// Closes all of the store's subscriptions on drop.
struct ClosesAllStreams(Arc<Store>);

impl Drop for ClosesAllStreams {
    fn drop(&mut self) {
        self.0.locks.close_subscriptions();
    }
}

/// Leaks a subscription on drop.
struct LeaksSubscription(Option<(Arc<Store>, Resource)>);

impl LeaksSubscription {
    fn new(node: &Node, defect: Defect, channel: &Resource) -> Self {
        Self(
            node.has(defect)
                .then(|| (Arc::clone(&node.store), channel.clone())),
        )
    }

    fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for LeaksSubscription {
    fn drop(&mut self) {
        if let Some((store, channel)) = self.0.take() {
            let stream = store.locks.subscribe_to(&channel, None).now_or_never();
            store.extras().leaked.extend(stream.and_then(Result::ok));
        }
    }
}
