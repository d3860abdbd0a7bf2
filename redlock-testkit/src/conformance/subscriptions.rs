//! The subscription lifecycle.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{self, Either},
    stream::BoxStream,
};
use redlock_core::{LockNode, Notification, Resource, Ticket};

use super::context::{
    Context, MOST_POLLS, RuleFailure, RuleResult, SLOWEST, ensure, failed, granted, poll_at_most,
    resource, token,
};
use crate::NodeExt;

/// Reads the notifications of a resource.
pub(super) struct TestSubscriber(BoxStream<'static, Notification>);

impl TestSubscriber {
    pub(super) async fn new(node: &Arc<dyn LockNode>, resource: &Resource) -> RuleResult<Self> {
        Ok(Self(node.subscribe_to(resource, None).await?))
    }

    /// Subscribes as the waiter with this ticket.
    pub(super) async fn with_ticket(
        node: &Arc<dyn LockNode>,
        resource: &Resource,
        ticket: Ticket,
    ) -> RuleResult<Self> {
        Ok(Self(node.subscribe_to(resource, Some(ticket.id())).await?))
    }

    /// Waits for the next notification, which must arrive.
    pub(super) async fn next(&mut self, context: &Context<'_>) -> RuleResult<Notification> {
        let next = self.next_or_end(context).await?;
        next.ok_or_else(|| RuleFailure::Violated("the stream ended early.".into()))
    }

    /// Waits until the stream ends. The rule is broken if nothing arrives in time.
    async fn end(&mut self, context: &Context<'_>) -> RuleResult {
        while self.next_or_end(context).await?.is_some() {}
        Ok(())
    }

    /// Drains the notifications that have already arrived.
    pub(super) fn received(&mut self) -> Vec<Notification> {
        std::iter::from_fn(|| self.0.next().now_or_never().flatten()).collect()
    }

    async fn next_or_end(&mut self, context: &Context<'_>) -> RuleResult<Option<Notification>> {
        match future::select(self.0.next(), Box::pin(context.sleep(SLOWEST))).await {
            Either::Left((next, _)) => Ok(next),
            Either::Right(_) => {
                let how = format!("nothing arrived within {SLOWEST:?}.");
                Err(RuleFailure::Violated(how))
            }
        }
    }
}

/// Waits until all earlier notifications have arrived, by sending one more and waiting for it.
pub(super) struct DeliveryBarrier {
    name: Resource,
    subscriber: TestSubscriber,
}

impl DeliveryBarrier {
    pub(super) async fn new(context: &Context<'_>) -> RuleResult<Self> {
        let name = resource("barrier");
        let subscriber = TestSubscriber::new(&context.node, &name).await?;
        Ok(Self { name, subscriber })
    }

    pub(super) async fn wait(&mut self, context: &Context<'_>) -> RuleResult {
        context.node.notify(&self.name).await?;
        self.subscriber.next(context).await?;
        Ok(())
    }

    /// Checks that a subscriber has not been notified.
    pub(super) async fn expect_nothing(
        &mut self,
        context: &Context<'_>,
        subscriber: &mut TestSubscriber,
        after: &str,
    ) -> RuleResult {
        self.wait(context).await?;
        let received = subscriber.received();
        ensure!(
            received.is_empty(),
            "after {after}, a subscriber received {received:?}."
        );
        Ok(())
    }
}

pub(super) async fn no_notification_is_missed_after_subscribe(context: &Context<'_>) -> RuleResult {
    let other = context.subject.open().await;
    for round in 0..20 {
        let name = resource(format!("{round}"));
        let mut subscriber = TestSubscriber::new(&context.node, &name).await?;
        other.notify(&name).await?;
        subscriber.next(context).await?;
    }
    Ok(())
}

pub(super) async fn dropping_a_stream_ends_its_subscription(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    drop(TestSubscriber::new(&context.node, &name).await?);
    wait_until_unsubscribed(context, &name).await?;
    let mut again = TestSubscriber::new(&context.node, &name).await?;
    context.node.notify(&name).await?;
    again.next(context).await?;
    Ok(())
}

pub(super) async fn dropping_a_stream_ends_no_other_subscription(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let other_name = resource("other");
    let dropped = TestSubscriber::new(node, &name).await?;
    let mut same = TestSubscriber::new(node, &name).await?;
    let mut other = TestSubscriber::new(node, &other_name).await?;
    drop(dropped);
    for _ in 0..2 {
        node.notify(&name).await?;
        same.next(context).await?;
        node.notify(&other_name).await?;
        other.next(context).await?;
    }
    Ok(())
}

pub(super) async fn a_dropped_subscribe_leaves_no_subscription(
    context: &Context<'_>,
) -> RuleResult {
    for polls in 0..MOST_POLLS {
        let name = resource(format!("{polls}"));
        let subscribe = context.node.subscribe_to(&name, None);
        let returned = poll_at_most(subscribe, polls).await.transpose()?.is_some();
        wait_until_unsubscribed(context, &name).await?;
        if returned {
            return Ok(());
        }
    }
    let how = format!("subscribe was still pending after {MOST_POLLS} polls.");
    Err(RuleFailure::Violated(how))
}

pub(super) async fn a_slow_subscriber_gets_at_least_one_notification(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    let mut slow = TestSubscriber::new(node, &name).await?;
    let mut barrier = DeliveryBarrier::new(context).await?;
    for _ in 0..MANY {
        node.notify(&name).await?;
    }
    context.acquire(&name, &mine).await?;
    barrier.wait(context).await?;
    granted("a release", node.release(&name, &mine).await?)?;
    let left = slow.received().len();
    ensure!(left > 0, "none of {MANY} notifications remained.");
    ensure!(left < MANY, "all {MANY} notifications were kept.");
    node.notify(&name).await?;
    slow.next(context).await?;
    Ok(())
}

pub(super) async fn a_stream_ends_with_its_connection(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mut subscriber = TestSubscriber::new(node, &name).await?;
    if context.subject.cut_connections().await.is_err() {
        context.subject.make_unreachable().await?;
        return subscriber.end(context).await;
    }
    subscriber.end(context).await?;
    let end = context.now().after(SLOWEST);
    let mut again = loop {
        match node.subscribe_to(&name, None).await {
            Ok(stream) => break TestSubscriber(stream),
            Err(error) => {
                ensure!(
                    context.now() < end,
                    "after {SLOWEST:?}, the error was: {error}."
                );
            }
        }
        context.sleep(Duration::from_millis(10)).await;
    };
    while let Err(error) = node.notify(&name).await {
        ensure!(
            context.now() < end,
            "after {SLOWEST:?}, the error was: {error}."
        );
        context.sleep(Duration::from_millis(10)).await;
    }
    again.next(context).await?;
    Ok(())
}

pub(super) async fn subscribing_to_an_unreachable_store_is_an_error(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.subject.make_unreachable().await?;
    failed(node, "subscribe", node.subscribe_to(&name, None).await)?;
    failed(
        node,
        "release_and_notify",
        node.release_and_notify(&name, &mine).await,
    )
}

/// Waits until the server has no subscribers for the resource.
async fn wait_until_unsubscribed(context: &Context<'_>, name: &Resource) -> RuleResult {
    let start = context.now();
    loop {
        let subscribers = context.subject.count_subscribers(name).await?;
        if subscribers == 0 {
            return Ok(());
        }
        let in_time = context.now() < start.after(SLOWEST);
        ensure!(
            in_time,
            "after {SLOWEST:?}, there were still {subscribers} subscribers."
        );
        context.pause(start).await;
    }
}

/// More notifications than any node keeps for a slow subscriber.
const MANY: usize = 1_024;
