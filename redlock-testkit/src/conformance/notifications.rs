//! Which subscribers are notified of what.

use redlock_core::{Notification, Token, Vote};

use super::{
    context::{
        Context, MINUTE, RuleResult, ensure, expect_granted, expect_refused, resource, token,
    },
    multi_lock::set,
    subscriptions::{DeliveryBarrier, TestSubscriber},
};
use crate::NodeExt;

pub(super) async fn release_with_notify_frees_lock(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    expect_refused(node.release_and_notify(&name, &token("theirs")).await?)?;
    context.expect_held(&name, &mine).await?;
    expect_granted("a release", node.release_and_notify(&name, &mine).await?)?;
    context.expect_free(&name).await?;
    let vote = node.release_and_notify(&name, &mine).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to the second release was {vote:?}."
    );
    Ok(())
}

pub(super) async fn release_notifies_subscribers(context: &Context<'_>) -> RuleResult {
    let mut subscriber = TestSubscriber::new(&context.node, &resource("r")).await?;
    for mine in [token("mine"), token(b"\xff\0\r\n")] {
        acquire_and_release(context, &mine).await?;
        expect_no_ticket(subscriber.next(context).await?)?;
    }
    if context.subject.notifies_only_on_request().is_err() {
        return Ok(());
    }
    let mut barrier = DeliveryBarrier::new(context).await?;
    barrier
        .expect_nothing(
            context,
            &mut subscriber,
            "one notification for each release",
        )
        .await
}

pub(super) async fn refused_release_sends_no_notification(context: &Context<'_>) -> RuleResult {
    context.subject.notifies_only_on_request()?;
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    let mut subscriber = TestSubscriber::new(node, &name).await?;
    let mut barrier = DeliveryBarrier::new(context).await?;
    node.release_and_notify(&name, &mine).await?;
    barrier
        .expect_nothing(context, &mut subscriber, "the release of a free resource")
        .await?;
    context.acquire(&name, &token("theirs")).await?;
    node.release_and_notify(&name, &mine).await?;
    barrier
        .expect_nothing(
            context,
            &mut subscriber,
            "the release of another token's lock",
        )
        .await
}

pub(super) async fn release_without_notify_sends_no_notification(
    context: &Context<'_>,
) -> RuleResult {
    context.subject.notifies_only_on_request()?;
    let name = resource("r");
    let mine = token("mine");
    let mut subscriber = TestSubscriber::new(&context.node, &name).await?;
    let mut barrier = DeliveryBarrier::new(context).await?;
    context.acquire(&name, &mine).await?;
    for after in ["a release without `notify`", "another one"] {
        context.node.release(&name, &mine).await?;
        barrier
            .expect_nothing(context, &mut subscriber, after)
            .await?;
    }
    Ok(())
}

pub(super) async fn notifications_are_per_resource(context: &Context<'_>) -> RuleResult {
    context.subject.notifies_only_on_request()?;
    let names = [
        "a", "A", "b", "ab", "a*", "a?", "[ab]", "a[b", "a\\", "*", "{x}", "x", "{}", "a{b", "a}b",
        "a{b}", "b}", " ", "a\r\nb", "a:b", "ключ", "é", "e\u{301}", "鍵 🔑",
    ];
    let mut barrier = DeliveryBarrier::new(context).await?;
    let mut subscribers = Vec::new();
    for name in names {
        subscribers.push(TestSubscriber::new(&context.node, &resource(name)).await?);
    }
    for (notified, name) in names.iter().enumerate() {
        context.node.notify(&resource(*name)).await?;
        barrier.wait(context).await?;
        for (index, subscriber) in subscribers.iter_mut().enumerate() {
            if index == notified {
                subscriber.next(context).await?;
            }
            let received = subscriber.received();
            let other = names[index];
            ensure!(
                received.is_empty(),
                "{other:?} received {received:?}, which was meant for {name:?}."
            );
        }
    }
    Ok(())
}

pub(super) async fn all_subscribers_are_notified(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let other = context.subject.open().await;
    let mut subscribers = Vec::new();
    for node in [&context.node, &context.node, &other, &other] {
        subscribers.push(TestSubscriber::new(node, &name).await?);
    }
    acquire_and_release(context, &mine).await?;
    for subscriber in &mut subscribers {
        expect_no_ticket(subscriber.next(context).await?)?;
    }
    Ok(())
}

pub(super) async fn multi_lock_release_notifies_each_resource(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    let mut subscribers = Vec::new();
    for name in &all {
        subscribers.push(TestSubscriber::new(node, name).await?);
    }
    let mut barrier = DeliveryBarrier::new(context).await?;
    node.acquire(&all, &mine, *MINUTE).await?;
    node.release(&all, &mine).await?;
    for subscriber in &mut subscribers {
        barrier
            .expect_nothing(context, subscriber, "a release without `notify`")
            .await?;
    }
    node.acquire(&all, &mine, *MINUTE).await?;
    expect_granted("a release", node.release_and_notify(&all, &mine).await?)?;
    for subscriber in &mut subscribers {
        expect_no_ticket(subscriber.next(context).await?)?;
        barrier
            .expect_nothing(context, subscriber, "one notification")
            .await?;
    }
    // Subscribers aren't notified about a resource that another token has since acquired.
    node.acquire(&all, &mine, *MINUTE).await?;
    node.release(all.first(), &mine).await?;
    context.acquire(all.first(), &token("theirs")).await?;
    expect_refused(node.release_and_notify(&all, &mine).await?)?;
    for (name, subscriber) in all.iter().zip(&mut subscribers) {
        if name == all.first() {
            barrier
                .expect_nothing(context, subscriber, "the release of the others")
                .await?;
        } else {
            subscriber.next(context).await?;
        }
    }
    Ok(())
}

/// Acquires the resource `r` and releases it with `notify`.
async fn acquire_and_release(context: &Context<'_>, mine: &Token) -> RuleResult {
    let name = resource("r");
    context.acquire(&name, mine).await?;
    expect_granted(
        "a release",
        context.node.release_and_notify(&name, mine).await?,
    )
}

/// Checks that a release notification carries no ticket, as expected when the queue is empty.
fn expect_no_ticket(notification: Notification) -> RuleResult {
    ensure!(
        notification.next.is_none(),
        "without a queue, a release sent {notification:?}."
    );
    Ok(())
}
