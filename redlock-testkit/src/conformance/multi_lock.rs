//! Requests for multiple resources.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use redlock_core::{NodeError, ResourceSet, Vote};

use super::context::{
    Context, HOUR, MAX_POLLS, MINUTE, RuleFailure, RuleResult, ensure, expect_error,
    expect_granted, expect_plausible_ttl, expect_refused, poll_at_most, resource, token,
    unknown_ttl, yield_now,
};
use crate::NodeExt;

pub(super) async fn multi_lock_acquires_every_resource(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    expect_granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    for name in &all {
        context.expect_held(name, &mine).await?;
        expect_refused(node.acquire(name, &theirs, *MINUTE).await?)?;
        expect_granted(
            "the extension of one resource",
            node.extend(name, &mine, *MINUTE).await?,
        )?;
        expect_granted(
            "the release of one resource",
            node.release(name, &mine).await?,
        )?;
        context.acquire(name, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn multi_lock_acquire_is_atomic(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    for taken in &all {
        let before = context.now();
        context.acquire(taken, &theirs).await?;
        if let Some(remaining) = expect_refused(node.acquire(&all, &mine, *MINUTE).await?)? {
            expect_plausible_ttl(remaining, *MINUTE, context.now().duration_since(before))?;
        }
        for free in all.iter().filter(|name| *name != taken) {
            context.expect_free(free).await?;
        }
        context.expect_held(taken, &theirs).await?;
        node.release(taken, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn retried_multi_lock_acquire_keeps_expiry(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let subset = set("ab");
    let all = set("abc");
    expect_granted("an acquire", node.acquire(&subset, &mine, *MINUTE).await?)?;
    expect_granted(
        "a repeated acquire",
        node.acquire(&subset, &mine, *HOUR).await?,
    )?;
    expect_granted(
        "an acquire of more resources",
        node.acquire(&all, &mine, *HOUR).await?,
    )?;
    for name in &all {
        let remaining = context
            .expect_held(name, &mine)
            .await?
            .ok_or_else(unknown_ttl)?;
        let is_first = remaining <= MINUTE.get() * 2;
        ensure!(
            is_first == subset.contains(name),
            "{remaining:?} remained for {name:?}."
        );
    }
    Ok(())
}

pub(super) async fn multi_lock_extends_every_resource(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    expect_granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    for (ttl, request) in [(*HOUR, "an extension"), (*MINUTE, "a shorter extension")] {
        expect_granted(request, node.extend(&all, &mine, ttl).await?)?;
        for name in &all {
            if let Some(remaining) = context.expect_held(name, &mine).await? {
                let extended = remaining > HOUR.get() / 2;
                ensure!(
                    extended,
                    "after {request}, {remaining:?} remained for {name:?}."
                );
            }
        }
    }
    Ok(())
}

pub(super) async fn multi_lock_extend_is_atomic(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    for missing in &all {
        node.acquire(&all, &mine, *MINUTE).await?;
        expect_granted(
            "the release of one resource",
            node.release(missing, &mine).await?,
        )?;
        let vote = node.extend(&all, &mine, *HOUR).await?;
        ensure!(
            vote == Vote::not_held(),
            "with {missing:?} free, the response was {vote:?}."
        );
        context.expect_free(missing).await?;
        context.acquire(missing, &theirs).await?;
        expect_refused(node.extend(&all, &mine, *HOUR).await?)?;
        for name in &all {
            let holder = if name == missing { &theirs } else { &mine };
            if let Some(remaining) = context.expect_held(name, holder).await? {
                let unchanged = remaining <= MINUTE.get() * 2;
                ensure!(
                    unchanged,
                    "a refused extension left {remaining:?} for {name:?}."
                );
            }
        }
        node.release(missing, &theirs).await?;
        node.release(&all, &mine).await?;
    }
    Ok(())
}

pub(super) async fn multi_lock_release_frees_held_resources(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    expect_granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    expect_granted("a release", node.release(&all, &mine).await?)?;
    let vote = node.release(&all, &mine).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to the second release was {vote:?}."
    );
    for other in &all {
        node.acquire(&all, &mine, *MINUTE).await?;
        node.release(other, &mine).await?;
        context.acquire(other, &theirs).await?;
        expect_refused(node.release(&all, &mine).await?)?;
        for name in all.iter().filter(|name| *name != other) {
            context.expect_free(name).await?;
        }
        context.expect_held(other, &theirs).await?;
        node.release(other, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn overlapping_multi_locks_are_mutually_exclusive(
    context: &Context<'_>,
) -> RuleResult {
    let nodes = [Arc::clone(&context.node), context.subject.open().await];
    // The current number of holders of the resources a, b and c.
    let holders: Arc<[AtomicUsize; 3]> = Arc::default();
    let workers = (0..10).map(|number| {
        let node = Arc::clone(&nodes[number % 2]);
        let holders = Arc::clone(&holders);
        let letters = ["ab", "bc", "ca", "abc", "b"][number % 5];
        async move {
            let wanted = set(letters);
            let mut max_holders = 0;
            let mut grants = 0;
            let counts = || {
                letters
                    .bytes()
                    .map(|letter| &holders[usize::from(letter - b'a')])
            };
            for attempt in 0..25 {
                let mine = token(format!("{number}/{attempt}"));
                if node.acquire(&wanted, &mine, *MINUTE).await? == Vote::granted() {
                    grants += u32::from(wanted.len() > 1);
                    for count in counts() {
                        max_holders = max_holders.max(count.fetch_add(1, Ordering::SeqCst) + 1);
                    }
                    yield_now().await;
                    for count in counts() {
                        count.fetch_sub(1, Ordering::SeqCst);
                    }
                    node.release(&wanted, &mine).await?;
                }
                yield_now().await;
            }
            Ok::<_, NodeError>((max_holders, grants))
        }
        .boxed()
    });
    let results = context.join_all(workers).await?;
    let results = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    let max_holders = results
        .iter()
        .map(|(max_holders, _)| *max_holders)
        .max()
        .unwrap_or(0);
    let grants: u32 = results.iter().map(|(_, grants)| grants).sum();
    ensure!(
        max_holders <= 1,
        "{max_holders} tokens held the same resource concurrently."
    );
    ensure!(grants > 0, "no multi-resource acquire was granted.");
    Ok(())
}

pub(super) async fn multi_lock_names_do_not_collide(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let first = named(["{s}a", "{s}bc"]);
    let second = named(["{s}ab", "{s}c"]);
    expect_granted("an acquire", node.acquire(&first, &mine, *MINUTE).await?)?;
    expect_granted(
        "an acquire of other resources",
        node.acquire(&second, &theirs, *MINUTE).await?,
    )?;
    for (resources, holder) in [(&first, &mine), (&second, &theirs)] {
        for name in resources {
            context.expect_held(name, holder).await?;
        }
    }
    Ok(())
}

pub(super) async fn multi_lock_fails_on_unrelated_data(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    let [first, unrelated, last] = all.as_slice() else {
        return Ok(());
    };
    context.subject.put_unrelated_data(unrelated).await?;
    let before = context.subject.read_unrelated_data(unrelated).await?;
    let acquired = node.acquire(&all, &mine, *MINUTE).await;
    ensure!(
        acquired.is_err(),
        "the response to an acquire was {acquired:?}."
    );
    for name in [first, last] {
        context.expect_free(name).await?;
        context.acquire(name, &mine).await?;
    }
    let extended = node.extend(&all, &mine, *MINUTE).await;
    ensure!(
        extended.is_err(),
        "the response to an extension was {extended:?}."
    );
    let released = node.release(&all, &mine).await;
    ensure!(
        released.is_err(),
        "the response to a release was {released:?}."
    );
    for name in [first, last] {
        context.expect_free(name).await?;
    }
    let found = context.subject.read_unrelated_data(unrelated).await?;
    ensure!(found == before, "the key was modified.");
    Ok(())
}

pub(super) async fn cancelled_multi_lock_acquire_never_runs_after_release(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let all = set("abc");
    for polls in 0..MAX_POLLS {
        let mine = token(format!("{polls}"));
        let acquire = node.acquire(&all, &mine, *MINUTE);
        let completed = poll_at_most(acquire, polls).await.transpose()?.is_some();
        node.release(&all, &mine).await?;
        context.sleep(Duration::from_millis(50)).await;
        for name in &all {
            context.expect_free(name).await?;
        }
        if completed {
            return Ok(());
        }
    }
    let violation = format!("an acquire was still pending after {MAX_POLLS} polls.");
    Err(RuleFailure::Violated(violation))
}

pub(super) async fn multi_lock_fails_when_unreachable(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    expect_granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    context.subject.make_unreachable().await?;
    expect_error(node, "an acquire", node.acquire(&all, &mine, *MINUTE).await)?;
    expect_error(
        node,
        "an extension",
        node.extend(&all, &mine, *MINUTE).await,
    )?;
    expect_error(node, "a release", node.release(&all, &mine).await)?;
    expect_error(
        node,
        "a release with `notify`",
        node.release_and_notify(&all, &mine).await,
    )
}

/// Returns one resource per letter, all in the same Redis Cluster hash slot.
pub(super) fn set(letters: &str) -> ResourceSet {
    let names = letters
        .chars()
        .map(|letter| resource(format!("{{set}}{letter}")));
    ResourceSet::new(names).expect("there is a letter")
}

fn named(names: [&str; 2]) -> ResourceSet {
    ResourceSet::new(names.map(resource)).expect("there are two names")
}
