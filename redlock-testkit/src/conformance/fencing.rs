//! Fencing counters.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::FutureExt;
use redlock_core::{Fence, NodeError, Refusal, Resource, Token, Ttl, Vote};

use super::context::{
    Context, MINUTE, RuleFailure, RuleResult, ensure, expect_error, expect_granted, expect_refused,
    millis, resource, token,
};
use crate::NodeExt;

pub(super) async fn counter_increases_with_each_holder(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let ahead = fence_ahead_of_clock(context).await?;
    let none = Fence::default();
    let mut last = none;
    for (number, fence) in [none, none, ahead, none, none].into_iter().enumerate() {
        let mine = token(format!("mine {number}"));
        let counter = acquire(context, &name, &mine, fence).await?;
        ensure!(counter > last, "the counter went from {last} to {counter}.");
        last = counter;
        release(context, &name, &mine).await?;
    }
    Ok(())
}

pub(super) async fn retried_acquire_keeps_counter(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    for fence in [Fence::default(), first, after(first, HOUR)] {
        let again = acquire(context, &name, &mine, fence).await?;
        ensure!(
            again == first,
            "a repeated acquire changed the counter from {first} to {again}."
        );
    }
    release(context, &name, &mine).await?;
    let next = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        next > first,
        "the counter went from {first} to {next} after a release."
    );
    Ok(())
}

pub(super) async fn refusal_includes_counter(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let theirs = token("theirs");
    for _ in 0..2 {
        let counter = acquire(context, &name, &theirs, Fence::default()).await?;
        expect_counter(context, &name, counter).await?;
        context.expect_held(&name, &theirs).await?;
        release(context, &name, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn counter_outlives_lock(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let ahead = fence_ahead_of_clock(context).await?;
    let first = acquire_for(context, &name, &mine, ahead, millis(30)).await?;
    context.wait_until_free(&name).await?;
    let second = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        second > first,
        "the counter went from {first} to {second} after the lock expired."
    );
    release(context, &name, &mine).await?;
    context.sleep(Duration::from_millis(100)).await;
    let third = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        third > second,
        "the counter went from {second} to {third} after a release."
    );
    Ok(())
}

/// The server's clock can't be read directly, so the check assumes that it is roughly correct.
pub(super) async fn new_counter_starts_from_clock(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let start = context.now();
    let first = acquire(context, &resource("first"), &mine, Fence::default()).await?;
    ensure!(
        (YEAR_2001..YEAR_2200).contains(&first.get()),
        "the first counter is {first}."
    );
    let tolerance = context.subject.clock_tolerance();
    let delay = Duration::from_millis(50) + tolerance;
    context.sleep(delay).await;
    let second = acquire(context, &resource("second"), &mine, Fence::default()).await?;
    let difference = second
        .get()
        .checked_sub(first.get())
        .map(Duration::from_micros);
    let min = Duration::from_millis(40);
    let max = context.now().duration_since(start) + Duration::from_millis(20) + tolerance;
    ensure!(
        difference.is_some_and(|difference| (min..=max).contains(&difference)),
        "counters that started at least {delay:?} apart were {first} and {second}."
    );
    Ok(())
}

pub(super) async fn counter_exceeds_requested_fence(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    release(context, &name, &mine).await?;
    let larger = after(first, 1_000_000_000);
    let second = acquire(context, &name, &mine, larger).await?;
    ensure!(
        second > larger,
        "with the fence {larger}, the counter became {second}."
    );
    release(context, &name, &mine).await?;
    let third = acquire(context, &name, &mine, first).await?;
    ensure!(
        third > second,
        "a smaller fence changed {second} to {third}."
    );
    let new = resource("new");
    let larger = after(first, 2_000_000_000);
    let fourth = acquire(context, &new, &mine, larger).await?;
    ensure!(
        fourth > larger,
        "with the fence {larger}, a new counter was {fourth}."
    );
    Ok(())
}

pub(super) async fn far_future_fence_is_ignored(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    let mut last = first;
    for fence in [Fence::MAX, Fence::MAX.before(), after(first, 2 * DAY)] {
        release(context, &name, &mine).await?;
        let next = acquire(context, &name, &mine, fence).await?;
        ensure!(
            last < next && next < after(first, DAY),
            "the fence {fence} changed the counter to {next}."
        );
        last = next;
    }
    Ok(())
}

pub(super) async fn raise_fence_returns_counter(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    let high = after(first, HOUR);
    for (fence, expected) in [
        (first, first),
        (high, high),
        (after(first, 5), high),
        (high, high),
    ] {
        raise(context, &name, &mine, fence, expected).await?;
    }
    context.expect_held(&name, &mine).await?;
    release(context, &name, &mine).await?;
    let next = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        next > high,
        "the counter was raised to {high}, but the next holder got {next}."
    );
    Ok(())
}

pub(super) async fn raise_fence_requires_holder_token(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    let first = acquire(context, &name, &theirs, Fence::default()).await?;
    let high = after(first, HOUR);
    expect_refused(context.node.raise_fence(&name, &mine, high).await?)?;
    expect_counter(context, &name, first).await?;
    release(context, &name, &theirs).await?;
    let vote = context.node.raise_fence(&name, &theirs, high).await?;
    ensure!(
        vote == Vote::not_held(),
        "for a free resource, the response was {vote:?}."
    );
    context.expect_free(&name).await?;
    let next = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        first < next && next < high,
        "the counter went from {first} to {next}."
    );
    Ok(())
}

pub(super) async fn raise_fence_is_exact_and_bounded(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    let high = after(first, 2 * DAY + 3);
    for fence in [high.before().before(), high] {
        raise(context, &name, &mine, fence, fence).await?;
    }
    for fence in [after(first, 4 * DAY), Fence::MAX] {
        raise(context, &name, &mine, fence, high).await?;
    }
    release(context, &name, &mine).await?;
    let last = acquire(context, &name, &mine, Fence::default()).await?;
    ensure!(
        high < last && last < after(first, 3 * DAY),
        "after {high}, the counter was {last}."
    );
    Ok(())
}

pub(super) async fn fenced_and_unfenced_locks_are_mutually_exclusive(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let plain = resource("plain");
    context.acquire(&plain, &theirs).await?;
    expect_refused(
        node.acquire_fenced(&plain, &mine, *MINUTE, Fence::default())
            .await?,
    )?;
    context.expect_held(&plain, &theirs).await?;

    let fenced = resource("fenced");
    let ahead = fence_ahead_of_clock(context).await?;
    let first = acquire(context, &fenced, &theirs, ahead).await?;
    expect_refused(node.acquire(&fenced, &mine, *MINUTE).await?)?;
    context.expect_held(&fenced, &theirs).await?;
    expect_granted(
        "an extension of a fenced lock",
        node.extend(&fenced, &theirs, *MINUTE).await?,
    )?;
    release(context, &fenced, &theirs).await?;
    context.expect_free(&fenced).await?;
    context.acquire(&fenced, &mine).await?;
    release(context, &fenced, &mine).await?;
    let next = acquire(context, &fenced, &mine, Fence::default()).await?;
    ensure!(
        next > first,
        "the counter went from {first} to {next} after an unfenced lock."
    );
    Ok(())
}

/// Uses resource names that could collide with the key of another resource's counter.
pub(super) async fn counters_are_per_resource(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let first = resource("r");
    let counter = acquire(context, &first, &mine, Fence::default()).await?;
    let high = after(counter, DAY / 2);
    context.node.raise_fence(&first, &mine, high).await?;
    let names = [
        "R",
        "r ",
        "{r}",
        "r:fence",
        "{r}:fence",
        "fence:r",
        "fence:{r}",
        "r:counter",
    ];
    for name in names.map(resource) {
        let other = acquire(context, &name, &mine, Fence::default()).await?;
        ensure!(
            other < high,
            "{name:?} got {other}, which is the counter of {first:?}."
        );
    }
    expect_counter(context, &first, high).await
}

pub(super) async fn fencing_tokens_are_unique(context: &Context<'_>) -> RuleResult {
    let ahead = fence_ahead_of_clock(context).await?;
    let workers = (0..8).map(|worker| {
        let node = Arc::clone(&context.node);
        async move {
            let mut fences = Vec::new();
            for round in 0..20 {
                let name = resource("r");
                let mine = token(format!("{worker} {round}"));
                let vote = node.acquire_fenced(&name, &mine, *MINUTE, ahead).await?;
                if let Vote::Granted { counter, .. } = vote {
                    fences.extend(counter);
                    node.release(&name, &mine).await?;
                }
            }
            Ok::<_, NodeError>(fences)
        }
        .boxed()
    });
    let mut all = BTreeSet::new();
    for fences in context.join_all(workers).await? {
        for fence in fences? {
            ensure!(all.insert(fence), "two holders got {fence}.");
        }
    }
    ensure!(!all.is_empty(), "no acquire was granted.");
    Ok(())
}

pub(super) async fn fenced_requests_fail_on_unrelated_data(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("foreign");
    let mine = token("mine");
    context.subject.put_unrelated_data(&name).await?;
    let before = context.subject.read_unrelated_data(&name).await?;
    let acquired = node
        .acquire_fenced(&name, &mine, *MINUTE, Fence::default())
        .await;
    ensure!(
        acquired.is_err(),
        "the response to an acquire was {acquired:?}."
    );
    let raised = node.raise_fence(&name, &mine, Fence::MAX).await;
    ensure!(raised.is_err(), "`raise_fence` returned {raised:?}.");
    let found = context.subject.read_unrelated_data(&name).await?;
    ensure!(found == before, "the key was modified.");
    Ok(())
}

pub(super) async fn fenced_requests_fail_when_unreachable(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    let first = acquire(context, &name, &mine, Fence::default()).await?;
    context.subject.make_unreachable().await?;
    expect_error(
        node,
        "acquire",
        node.acquire_fenced(&name, &mine, *MINUTE, first).await,
    )?;
    expect_error(
        node,
        "raise_fence",
        node.raise_fence(&name, &mine, first).await,
    )
}

/// Returns a fencing token that the server's clock won't reach during a check. With a lower value,
/// a server could hide a lost counter by deriving a larger one from its clock.
pub(super) async fn fence_ahead_of_clock(context: &Context<'_>) -> RuleResult<Fence> {
    let clock = resource("clock");
    let now = acquire(context, &clock, &token("mine"), Fence::default()).await?;
    Ok(after(now, HOUR))
}

/// Acquires for a minute, and returns the counter.
async fn acquire(
    context: &Context<'_>,
    name: &Resource,
    token: &Token,
    fence: Fence,
) -> RuleResult<Fence> {
    acquire_for(context, name, token, fence, *MINUTE).await
}

async fn acquire_for(
    context: &Context<'_>,
    name: &Resource,
    token: &Token,
    fence: Fence,
    ttl: Ttl,
) -> RuleResult<Fence> {
    match context.node.acquire_fenced(name, token, ttl, fence).await? {
        Vote::Granted {
            counter: Some(counter),
            ..
        } => Ok(counter),
        other => {
            let violation = format!("the response to a fenced acquire was {other:?}.");
            Err(RuleFailure::Violated(violation))
        }
    }
}

async fn release(context: &Context<'_>, name: &Resource, token: &Token) -> RuleResult {
    expect_granted("a release", context.node.release(name, token).await?)
}

/// Raises the fencing counter and checks its new value.
async fn raise(
    context: &Context<'_>,
    name: &Resource,
    token: &Token,
    fence: Fence,
    expected: Fence,
) -> RuleResult {
    let vote = context.node.raise_fence(name, token, fence).await?;
    let is_expected = vote == Vote::granted().with_fence(expected);
    ensure!(
        is_expected,
        "raising the counter to {fence} returned {vote:?} instead of {expected}."
    );
    expect_counter(context, name, expected).await
}

/// Checks the counter in a refusal.
async fn expect_counter(context: &Context<'_>, name: &Resource, expected: Fence) -> RuleResult {
    let node = &context.node;
    let other = token("another");
    match node
        .acquire_fenced(name, &other, *MINUTE, Fence::default())
        .await?
    {
        Vote::Refused(Refusal::HeldByAnother { counter, .. }) if counter == Some(expected) => {
            Ok(())
        }
        other => {
            let violation = format!("a different token received {other:?} instead of {expected}.");
            Err(RuleFailure::Violated(violation))
        }
    }
}

const fn after(fence: Fence, micros: u64) -> Fence {
    Fence::new(fence.get() + micros)
}

// In microseconds.
const HOUR: u64 = 3600 * 1_000_000;
const DAY: u64 = 24 * HOUR;
const YEAR_2001: u64 = 1_000_000_000_000_000;
const YEAR_2200: u64 = 7_260_000_000_000_000;
