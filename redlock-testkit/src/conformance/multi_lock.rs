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
    Context, HOUR, MINUTE, MOST_POLLS, RuleFailure, RuleResult, ensure, failed, granted,
    no_remaining_time, plausible, poll_at_most, refused, resource, token, yield_now,
};
use crate::NodeExt;

pub(super) async fn several_resources_are_acquired_together(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    for name in &all {
        context.expect_held(name, &mine).await?;
        refused(node.acquire(name, &theirs, *MINUTE).await?)?;
        granted(
            "the extension of one resource",
            node.extend(name, &mine, *MINUTE).await?,
        )?;
        granted(
            "the release of one resource",
            node.release(name, &mine).await?,
        )?;
        context.acquire(name, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn several_resources_are_acquired_all_or_none(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    for taken in &all {
        let before = context.now();
        context.acquire(taken, &theirs).await?;
        if let Some(remaining) = refused(node.acquire(&all, &mine, *MINUTE).await?)? {
            plausible(remaining, *MINUTE, context.now().since(before))?;
        }
        for free in all.iter().filter(|name| *name != taken) {
            context.expect_free(free).await?;
        }
        context.expect_held(taken, &theirs).await?;
        node.release(taken, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn a_repeated_acquire_of_several_keeps_their_expiry(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let some = set("ab");
    let all = set("abc");
    granted("an acquire", node.acquire(&some, &mine, *MINUTE).await?)?;
    granted(
        "a repeated acquire",
        node.acquire(&some, &mine, *HOUR).await?,
    )?;
    granted(
        "an acquire of more resources",
        node.acquire(&all, &mine, *HOUR).await?,
    )?;
    for name in &all {
        let remaining = context
            .expect_held(name, &mine)
            .await?
            .ok_or_else(no_remaining_time)?;
        let is_first = remaining <= MINUTE.get() * 2;
        ensure!(
            is_first == some.contains(name),
            "{remaining:?} remained for {name:?}."
        );
    }
    Ok(())
}

pub(super) async fn an_extension_lengthens_all_resources(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    for (ttl, request) in [(*HOUR, "an extension"), (*MINUTE, "a shorter extension")] {
        granted(request, node.extend(&all, &mine, ttl).await?)?;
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

pub(super) async fn several_resources_are_extended_all_or_none(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    for gap in &all {
        node.acquire(&all, &mine, *MINUTE).await?;
        granted(
            "the release of one resource",
            node.release(gap, &mine).await?,
        )?;
        let vote = node.extend(&all, &mine, *HOUR).await?;
        ensure!(
            vote == Vote::not_held(),
            "with {gap:?} free, the response was {vote:?}."
        );
        context.expect_free(gap).await?;
        context.acquire(gap, &theirs).await?;
        refused(node.extend(&all, &mine, *HOUR).await?)?;
        for name in &all {
            let holder = if name == gap { &theirs } else { &mine };
            if let Some(remaining) = context.expect_held(name, holder).await? {
                let unchanged = remaining <= MINUTE.get() * 2;
                ensure!(
                    unchanged,
                    "a refused extension left {remaining:?} for {name:?}."
                );
            }
        }
        node.release(gap, &theirs).await?;
        node.release(&all, &mine).await?;
    }
    Ok(())
}

pub(super) async fn a_release_of_several_frees_those_that_are_held(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let all = set("abc");
    granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    granted("a release", node.release(&all, &mine).await?)?;
    let vote = node.release(&all, &mine).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to the second release was {vote:?}."
    );
    for other in &all {
        node.acquire(&all, &mine, *MINUTE).await?;
        node.release(other, &mine).await?;
        context.acquire(other, &theirs).await?;
        refused(node.release(&all, &mine).await?)?;
        for name in all.iter().filter(|name| *name != other) {
            context.expect_free(name).await?;
        }
        context.expect_held(other, &theirs).await?;
        node.release(other, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn locks_with_a_common_resource_exclude_each_other(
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
            let mut most = 0;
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
                        most = most.max(count.fetch_add(1, Ordering::SeqCst) + 1);
                    }
                    yield_now().await;
                    for count in counts() {
                        count.fetch_sub(1, Ordering::SeqCst);
                    }
                    node.release(&wanted, &mine).await?;
                }
                yield_now().await;
            }
            Ok::<_, NodeError>((most, grants))
        }
        .boxed()
    });
    let results = context.join_all(workers).await?;
    let results = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    let most = results.iter().map(|(most, _)| *most).max().unwrap_or(0);
    let grants: u32 = results.iter().map(|(_, grants)| grants).sum();
    ensure!(
        most <= 1,
        "{most} tokens held the same resource concurrently."
    );
    ensure!(grants > 0, "no multi-resource acquire was granted.");
    Ok(())
}

pub(super) async fn names_of_several_resources_are_kept_apart(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let first = named(["{s}a", "{s}bc"]);
    let second = named(["{s}ab", "{s}c"]);
    granted("an acquire", node.acquire(&first, &mine, *MINUTE).await?)?;
    granted(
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

pub(super) async fn other_data_among_several_resources_is_an_error(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    let [first, foreign, last] = all.as_slice() else {
        return Ok(());
    };
    context.subject.put_foreign(foreign).await?;
    let before = context.subject.read_foreign(foreign).await?;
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
    let found = context.subject.read_foreign(foreign).await?;
    ensure!(found == before, "the key was modified.");
    Ok(())
}

pub(super) async fn a_dropped_acquire_of_several_does_not_overtake_its_release(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let all = set("abc");
    for polls in 0..MOST_POLLS {
        let mine = token(format!("{polls}"));
        let acquire = node.acquire(&all, &mine, *MINUTE);
        let returned = poll_at_most(acquire, polls).await.transpose()?.is_some();
        node.release(&all, &mine).await?;
        context.sleep(Duration::from_millis(50)).await;
        for name in &all {
            context.expect_free(name).await?;
        }
        if returned {
            return Ok(());
        }
    }
    let how = format!("an acquire was still pending after {MOST_POLLS} polls.");
    Err(RuleFailure::Violated(how))
}

pub(super) async fn several_resources_on_an_unreachable_store_are_an_error(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let all = set("abc");
    granted("an acquire", node.acquire(&all, &mine, *MINUTE).await?)?;
    context.subject.make_unreachable().await?;
    failed(node, "an acquire", node.acquire(&all, &mine, *MINUTE).await)?;
    failed(
        node,
        "an extension",
        node.extend(&all, &mine, *MINUTE).await,
    )?;
    failed(node, "a release", node.release(&all, &mine).await)?;
    failed(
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
