//! Listing and resetting locks.

use std::collections::BTreeMap;

use redlock_core::{Fence, LockEntry, LockPage, Resource, Vote};

use super::{
    context::{
        Context, HOUR, MINUTE, RuleFailure, RuleResult, ensure, failed, plausible, resource, token,
    },
    subscriptions::TestSubscriber,
};
use crate::NodeExt;

pub(super) async fn a_list_contains_all_locks(context: &Context<'_>) -> RuleResult {
    let start = context.now();
    let mut locks = BTreeMap::new();
    for number in 0..30 {
        let name = resource(format!("lock {number}"));
        let mine = token(format!("mine {number}"));
        context.acquire(&name, &mine).await?;
        if number % 3 == 0 {
            context.node.release(&name, &mine).await?;
        } else {
            locks.insert(name, Some(mine));
        }
    }
    for prefix in ["lock ", ""] {
        let found = list(context, prefix).await?;
        let tokens: BTreeMap<_, _> = found
            .iter()
            .map(|(name, lock)| (name.clone(), lock.token.clone()))
            .collect();
        ensure!(
            tokens == locks,
            "expected {} locks, but `list` returned {tokens:?}.",
            locks.len()
        );
        for remaining in found.values().filter_map(|lock| lock.remaining) {
            plausible(remaining, *MINUTE, context.now().since(start))?;
        }
    }
    Ok(())
}

pub(super) async fn a_list_contains_the_locks_with_the_prefix(context: &Context<'_>) -> RuleResult {
    let names = [
        "a",
        "A",
        "ab",
        "a*",
        "a*b",
        "a?",
        "a[b]",
        "[ab]",
        "a\\",
        "a\\b",
        "b",
        "{a}",
        "a}",
        "%a",
        "a%",
        "a_",
        "_",
        "'a",
        "^a",
        "-",
        "é",
        "ключ",
        "ключи",
    ];
    for name in names {
        context.acquire(&resource(name), &token("mine")).await?;
    }
    for prefix in names
        .into_iter()
        .chain(["", "nothing", "aa", "*", "?", "[", "\\", "кл"])
    {
        let found = list(context, prefix).await?;
        let mut expected: Vec<_> = names
            .into_iter()
            .filter(|name| name.starts_with(prefix))
            .map(resource)
            .collect();
        expected.sort_unstable();
        ensure!(
            found.keys().eq(&expected),
            "`list` returned {:?} for the prefix {prefix:?}.",
            found.keys()
        );
    }
    Ok(())
}

pub(super) async fn a_list_contains_no_counters(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    for _ in 0..2 {
        let vote = context
            .node
            .acquire_fenced(&name, &mine, *MINUTE, Fence::default())
            .await?;
        let is_granted = matches!(vote, Vote::Granted { .. });
        ensure!(is_granted, "the response to a fenced acquire was {vote:?}.");
        let found = list(context, "").await?;
        ensure!(
            found.keys().eq([&name]),
            "`list` returned {:?} with one lock held.",
            found.keys()
        );
        context.node.release(&name, &mine).await?;
        let found = list(context, "").await?;
        ensure!(
            found.is_empty(),
            "`list` returned {:?} with no locks held.",
            found.keys()
        );
    }
    Ok(())
}

pub(super) async fn a_list_contains_no_other_data(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.subject.put_foreign(&resource("r foreign")).await?;
    let found = list(context, "r").await?;
    ensure!(
        found.keys().eq([&name]),
        "`list` returned {:?} with one lock held.",
        found.keys()
    );
    Ok(())
}

pub(super) async fn a_long_list_has_several_pages(context: &Context<'_>) -> RuleResult {
    for number in 0..MANY {
        context
            .acquire_for(&resource(format!("{number}")), &token("mine"), *HOUR)
            .await?;
    }
    let first = context.node.list("", None).await?;
    let count = first.locks.len();
    ensure!(count <= MANY / 2, "one page has {count} of {MANY} locks.");
    ensure!(
        first.next.is_some(),
        "the only page has {count} of {MANY} locks."
    );
    let found = list(context, "").await?.len();
    ensure!(found == MANY, "{found} of {MANY} locks were listed.");
    Ok(())
}

pub(super) async fn a_list_is_complete_while_other_locks_change(
    context: &Context<'_>,
) -> RuleResult {
    let mine = token("mine");
    for number in 0..MANY {
        // Interleave the two kinds of locks, because a backend may list its keys in any order.
        let kind = if number % 4 == 0 { "stays" } else { "is reset" };
        context
            .acquire_for(&resource(format!("{number} {kind}")), &mine, *HOUR)
            .await?;
    }
    let mut from = None;
    let mut stayed = BTreeMap::new();
    let mut added = 0;
    for _ in 0..MOST_PAGES {
        let LockPage { locks, next, .. } = context.node.list("", from.as_ref()).await?;
        for lock in locks {
            if lock.resource.as_str().ends_with("is reset") {
                context.node.reset(&lock.resource).await?;
            } else if lock.resource.as_str().ends_with("stays") {
                stayed.insert(lock.resource, lock.token);
            }
        }
        for _ in 0..5 {
            context
                .acquire(&resource(format!("z {added} is added")), &mine)
                .await?;
            added += 1;
        }
        from = next;
        if from.is_none() {
            break;
        }
    }
    ensure!(
        from.is_none(),
        "the listing did not finish within {MOST_PAGES} pages."
    );
    let listed = stayed.len();
    let all = MANY / 4;
    ensure!(
        listed == all,
        "`list` returned {listed} of the {all} locks that existed throughout."
    );
    Ok(())
}

pub(super) async fn a_reset_deletes_the_lock_and_returns_the_token(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let holder = node.reset(&name).await?;
    ensure!(
        holder.is_none(),
        "resetting a free resource returned {holder:?}."
    );
    for mine in [&b"mine"[..], b"theirs", b"\xff\0"].map(token) {
        context.acquire(&name, &mine).await?;
        let holder = node.reset(&name).await?;
        ensure!(
            holder.as_ref() == Some(&mine),
            "a reset returned {holder:?}, not {mine:?}."
        );
        context.expect_free(&name).await?;
        let again = node.reset(&name).await?;
        ensure!(again.is_none(), "the second reset returned {again:?}.");
    }
    Ok(())
}

pub(super) async fn after_a_reset_the_old_token_is_refused(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let other = resource("R");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.acquire(&other, &mine).await?;
    node.reset(&name).await?;
    let extended = node.extend(&name, &mine, *MINUTE).await?;
    let released = node.release(&name, &mine).await?;
    for vote in [extended, released] {
        ensure!(
            vote == Vote::not_held(),
            "the response to the former holder was {vote:?}."
        );
    }
    context.acquire(&name, &token("theirs")).await?;
    context.expect_held(&other, &mine).await?;
    Ok(())
}

pub(super) async fn a_reset_notifies_subscribers(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    context.acquire(&name, &token("mine")).await?;
    let mut subscriber = TestSubscriber::new(&context.node, &name).await?;
    context.node.reset(&name).await?;
    subscriber.next(context).await?;
    Ok(())
}

pub(super) async fn a_reset_of_other_data_is_an_error(context: &Context<'_>) -> RuleResult {
    let name = resource("foreign");
    context.subject.put_foreign(&name).await?;
    let before = context.subject.read_foreign(&name).await?;
    let reset = context.node.reset(&name).await;
    ensure!(reset.is_err(), "the response to a reset was {reset:?}.");
    let found = context.subject.read_foreign(&name).await?;
    ensure!(found == before, "the key was modified.");
    Ok(())
}

pub(super) async fn listing_an_unreachable_store_is_an_error(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    context.subject.make_unreachable().await?;
    failed(node, "list", node.list("", None).await)?;
    failed(node, "reset", node.reset(&resource("r")).await)
}

/// Collects the locks from every page.
pub(super) async fn list(
    context: &Context<'_>,
    prefix: &str,
) -> RuleResult<BTreeMap<Resource, LockEntry>> {
    let mut found = BTreeMap::new();
    let mut from = None;
    for _ in 0..MOST_PAGES {
        let LockPage { locks, next, .. } = context.node.list(prefix, from.as_ref()).await?;
        found.extend(locks.into_iter().map(|lock| (lock.resource.clone(), lock)));
        from = next;
        if from.is_none() {
            return Ok(found);
        }
    }
    Err(RuleFailure::Violated(format!(
        "the listing did not finish within {MOST_PAGES} pages."
    )))
}

/// More locks than fit on one page.
const MANY: usize = 600;

/// More pages than any rule needs.
const MOST_PAGES: usize = 10_000;
