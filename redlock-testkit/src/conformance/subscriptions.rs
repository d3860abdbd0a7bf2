//! The subscription lifecycle.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{self, Either},
    stream::BoxStream,
};
use redlock_core::{LockNode, Notification, Resource, Ticket};

use super::context::{
    Context, MAX_POLLS, RESPONSE_TIMEOUT, RuleFailure, RuleResult, ensure, expect_error,
    expect_granted, poll_at_most, resource, token,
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

    /// Waits until the stream ends. The rule fails if nothing arrives in time.
    async fn wait_for_end(&mut self, context: &Context<'_>) -> RuleResult {
        while self.next_or_end(context).await?.is_some() {}
        Ok(())
    }

    /// Drains the notifications that have already arrived.
    pub(super) fn received(&mut self) -> Vec<Notification> {
        std::iter::from_fn(|| self.0.next().now_or_never().flatten()).collect()
    }

    async fn next_or_end(&mut self, context: &Context<'_>) -> RuleResult<Option<Notification>> {
        match future::select(self.0.next(), Box::pin(context.sleep(RESPONSE_TIMEOUT))).await {
            Either::Left((next, _)) => Ok(next),
            Either::Right(_) => {
                let violation = format!("nothing arrived within {RESPONSE_TIMEOUT:?}.");
                Err(RuleFailure::Violated(violation))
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

pub(super) async fn dropping_stream_unsubscribes(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    drop(TestSubscriber::new(&context.node, &name).await?);
    wait_until_unsubscribed(context, &name).await?;
    let mut resubscribed = TestSubscriber::new(&context.node, &name).await?;
    context.node.notify(&name).await?;
    resubscribed.next(context).await?;
    Ok(())
}

pub(super) async fn dropping_stream_keeps_other_subscriptions(context: &Context<'_>) -> RuleResult {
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

pub(super) async fn cancelled_subscribe_leaves_no_subscription(
    context: &Context<'_>,
) -> RuleResult {
    for polls in 0..MAX_POLLS {
        let name = resource(format!("{polls}"));
        let subscribe = context.node.subscribe_to(&name, None);
        let completed = poll_at_most(subscribe, polls).await.transpose()?.is_some();
        wait_until_unsubscribed(context, &name).await?;
        if completed {
            return Ok(());
        }
    }
    let violation = format!("subscribe was still pending after {MAX_POLLS} polls.");
    Err(RuleFailure::Violated(violation))
}

pub(super) async fn slow_subscriber_gets_at_least_one_notification(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    let mut slow = TestSubscriber::new(node, &name).await?;
    let mut barrier = DeliveryBarrier::new(context).await?;
    for _ in 0..NOTIFICATION_COUNT {
        node.notify(&name).await?;
    }
    context.acquire(&name, &mine).await?;
    barrier.wait(context).await?;
    expect_granted("a release", node.release(&name, &mine).await?)?;
    let buffered = slow.received().len();
    ensure!(
        buffered > 0,
        "none of {NOTIFICATION_COUNT} notifications remained."
    );
    ensure!(
        buffered < NOTIFICATION_COUNT,
        "all {NOTIFICATION_COUNT} notifications were kept."
    );
    node.notify(&name).await?;
    slow.next(context).await?;
    Ok(())
}

pub(super) async fn stream_ends_on_disconnect(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mut subscriber = TestSubscriber::new(node, &name).await?;
    if context.subject.close_connections().await.is_err() {
        context.subject.make_unreachable().await?;
        return subscriber.wait_for_end(context).await;
    }
    subscriber.wait_for_end(context).await?;
    let deadline = context.now().saturating_add(RESPONSE_TIMEOUT);
    let mut resubscribed = loop {
        match node.subscribe_to(&name, None).await {
            Ok(stream) => break TestSubscriber(stream),
            Err(error) => {
                ensure!(
                    context.now() < deadline,
                    "after {RESPONSE_TIMEOUT:?}, the error was: {error}."
                );
            }
        }
        context.sleep(Duration::from_millis(10)).await;
    };
    while let Err(error) = node.notify(&name).await {
        ensure!(
            context.now() < deadline,
            "after {RESPONSE_TIMEOUT:?}, the error was: {error}."
        );
        context.sleep(Duration::from_millis(10)).await;
    }
    resubscribed.next(context).await?;
    Ok(())
}

pub(super) async fn subscribe_fails_when_unreachable(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.subject.make_unreachable().await?;
    expect_error(node, "subscribe", node.subscribe_to(&name, None).await)?;
    expect_error(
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
        let in_time = context.now() < start.saturating_add(RESPONSE_TIMEOUT);
        ensure!(
            in_time,
            "after {RESPONSE_TIMEOUT:?}, there were still {subscribers} subscribers."
        );
        context.back_off(start).await;
    }
}

/// More notifications than any node keeps for a slow subscriber.
const NOTIFICATION_COUNT: usize = 1_024;
