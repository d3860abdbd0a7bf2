//! Listing and resetting locks.

use std::collections::BTreeMap;

use redlock_core::{Fence, LockEntry, LockPage, Resource, Vote};

use super::{
    context::{
        Context, HOUR, MINUTE, RuleFailure, RuleResult, ensure, expect_error, expect_plausible_ttl,
        resource, token,
    },
    subscriptions::TestSubscriber,
};
use crate::NodeExt;

pub(super) async fn list_returns_all_locks(context: &Context<'_>) -> RuleResult {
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
            expect_plausible_ttl(remaining, *MINUTE, context.now().duration_since(start))?;
        }
    }
    Ok(())
}

pub(super) async fn list_filters_by_prefix(context: &Context<'_>) -> RuleResult {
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
    let prefixes = ["", "nothing", "aa", "*", "?", "[", "\\", "кл"];
    expect_listed_by_prefix(context, &names, &prefixes).await
}

/// Collations ignore punctuation or sort it last, put digits after letters, compare numbers by
/// value, and move letters or pairs of letters: Czech sorts `ch` after `h`, Danish `aa` after `z`,
/// Estonian `z` before `t`, and Lithuanian `y` before `j`.
pub(super) async fn list_does_not_depend_on_collation(context: &Context<'_>) -> RuleResult {
    let names = [
        "1", "10", "9", "a", "a z", "a0", "aa", "ab", "az", "c", "ch", "ci", "h", "j", "t", "y",
        "z",
    ];
    expect_listed_by_prefix(context, &names, &[""]).await
}

pub(super) async fn list_excludes_counters(context: &Context<'_>) -> RuleResult {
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

pub(super) async fn list_excludes_unrelated_data(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context
        .subject
        .put_unrelated_data(&resource("r foreign"))
        .await?;
    let found = list(context, "r").await?;
    ensure!(
        found.keys().eq([&name]),
        "`list` returned {:?} with one lock held.",
        found.keys()
    );
    Ok(())
}

pub(super) async fn long_list_spans_multiple_pages(context: &Context<'_>) -> RuleResult {
    for number in 0..LOCK_COUNT {
        context
            .acquire_for(&resource(format!("{number}")), &token("mine"), *HOUR)
            .await?;
    }
    let first = context.node.list("", None).await?;
    let count = first.locks.len();
    ensure!(
        count <= LOCK_COUNT / 2,
        "one page has {count} of {LOCK_COUNT} locks."
    );
    ensure!(
        first.next.is_some(),
        "the only page has {count} of {LOCK_COUNT} locks."
    );
    let found = list(context, "").await?.len();
    ensure!(
        found == LOCK_COUNT,
        "{found} of {LOCK_COUNT} locks were listed."
    );
    Ok(())
}

pub(super) async fn list_is_complete_despite_concurrent_changes(
    context: &Context<'_>,
) -> RuleResult {
    let mine = token("mine");
    for number in 0..LOCK_COUNT {
        // Interleave the two kinds of locks, because a backend may list its keys in any order.
        let kind = if number % 4 == 0 { "stays" } else { "is reset" };
        context
            .acquire_for(&resource(format!("{number} {kind}")), &mine, *HOUR)
            .await?;
    }
    let mut cursor = None;
    let mut stable_locks = BTreeMap::new();
    let mut added = 0;
    for _ in 0..MAX_PAGES {
        let LockPage { locks, next, .. } = context.node.list("", cursor.as_ref()).await?;
        for lock in locks {
            if lock.resource.as_str().ends_with("is reset") {
                context.node.reset(&lock.resource).await?;
            } else if lock.resource.as_str().ends_with("stays") {
                stable_locks.insert(lock.resource, lock.token);
            }
        }
        for _ in 0..5 {
            context
                .acquire(&resource(format!("z {added} is added")), &mine)
                .await?;
            added += 1;
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    ensure!(
        cursor.is_none(),
        "the listing did not finish within {MAX_PAGES} pages."
    );
    let listed = stable_locks.len();
    let expected = LOCK_COUNT / 4;
    ensure!(
        listed == expected,
        "`list` returned {listed} of the {expected} locks that existed throughout."
    );
    Ok(())
}

pub(super) async fn reset_deletes_lock_and_returns_token(context: &Context<'_>) -> RuleResult {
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

pub(super) async fn reset_invalidates_old_token(context: &Context<'_>) -> RuleResult {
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

pub(super) async fn reset_notifies_subscribers(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    context.acquire(&name, &token("mine")).await?;
    let mut subscriber = TestSubscriber::new(&context.node, &name).await?;
    context.node.reset(&name).await?;
    subscriber.next(context).await?;
    Ok(())
}

pub(super) async fn reset_fails_on_unrelated_data(context: &Context<'_>) -> RuleResult {
    let name = resource("foreign");
    context.subject.put_unrelated_data(&name).await?;
    let before = context.subject.read_unrelated_data(&name).await?;
    let reset = context.node.reset(&name).await;
    ensure!(reset.is_err(), "the response to a reset was {reset:?}.");
    let found = context.subject.read_unrelated_data(&name).await?;
    ensure!(found == before, "the key was modified.");
    Ok(())
}

pub(super) async fn list_and_reset_fail_when_unreachable(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    context.subject.make_unreachable().await?;
    expect_error(node, "list", node.list("", None).await)?;
    expect_error(node, "reset", node.reset(&resource("r")).await)
}

/// Locks `names`, then lists each of them and each of `other_prefixes` as a prefix.
async fn expect_listed_by_prefix(
    context: &Context<'_>,
    names: &[&str],
    other_prefixes: &[&str],
) -> RuleResult {
    for &name in names {
        context.acquire(&resource(name), &token("mine")).await?;
    }
    for prefix in names.iter().chain(other_prefixes) {
        let found = list(context, prefix).await?;
        let mut expected: Vec<_> = names
            .iter()
            .filter(|name| name.starts_with(prefix))
            .map(|&name| resource(name))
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

/// Collects the locks from every page.
pub(super) async fn list(
    context: &Context<'_>,
    prefix: &str,
) -> RuleResult<BTreeMap<Resource, LockEntry>> {
    let mut found = BTreeMap::new();
    let mut cursor = None;
    for _ in 0..MAX_PAGES {
        let LockPage { locks, next, .. } = context.node.list(prefix, cursor.as_ref()).await?;
        found.extend(locks.into_iter().map(|lock| (lock.resource.clone(), lock)));
        cursor = next;
        if cursor.is_none() {
            return Ok(found);
        }
    }
    Err(RuleFailure::Violated(format!(
        "the listing did not finish within {MAX_PAGES} pages."
    )))
}

/// More locks than fit on one page.
const LOCK_COUNT: usize = 600;

/// More pages than any rule needs.
const MAX_PAGES: usize = 10_000;
