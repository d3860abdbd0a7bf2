//! Acquiring, extending, releasing and inspecting a lock, and its expiry.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_core::{Capability, Fence, KeyState, Moment, Resource, ResourceSet, Ttl, Vote};

use super::context::{
    Context, HOUR, MAX_ATTEMPTS, MINUTE, RuleFailure, RuleResult, TTL_TOLERANCE, ensure,
    expect_granted, expect_plausible_ttl, expect_refused, millis, resource, token, ttl,
    unknown_ttl,
};
use crate::NodeExt;

pub(super) async fn acquire_grants_free_resource(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.expect_held(&name, &mine).await?;
    Ok(())
}

pub(super) async fn retried_acquire_is_granted(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    for _ in 0..2 {
        let vote = context.node.acquire(&name, &mine, *MINUTE).await?;
        expect_granted("a repeated acquire by the holder", vote)?;
    }
    context.expect_held(&name, &mine).await?;
    Ok(())
}

pub(super) async fn retried_acquire_keeps_expiry(context: &Context<'_>) -> RuleResult {
    let name = resource("shorter");
    let mine = token("mine");
    let start = context.now();
    context.acquire(&name, &mine).await?;
    context.node.acquire(&name, &mine, millis(1)).await?;
    context.sleep(Duration::from_millis(20)).await;
    if let Some(remaining) = context.expect_held(&name, &mine).await? {
        let threshold = MINUTE.get() / 2;
        let elapsed = context.now().duration_since(start);
        ensure!(
            remaining > threshold || elapsed > threshold,
            "{remaining:?} remained."
        );
    }

    let first = millis(300);
    for attempt in 0..MAX_ATTEMPTS {
        let name = resource(format!("longer {attempt}"));
        let start = context.now();
        context.acquire_for(&name, &mine, first).await?;
        context.node.acquire(&name, &mine, *HOUR).await?;
        // On a slow machine, the lock may have expired between the two acquires. The second one
        // then creates a new key, which proves nothing.
        if context.now().duration_since(start) < first.get() {
            context.wait_until_free(&name).await?;
            return Ok(());
        }
    }
    Err(RuleFailure::Violated(
        "the node could not complete two requests within 300 ms.".into(),
    ))
}

pub(super) async fn acquire_refuses_held_lock(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let theirs = token("theirs");
    context.acquire(&name, &theirs).await?;
    for other in SIMILAR_TO_THEIRS {
        expect_refused(context.node.acquire(&name, &token(other), *MINUTE).await?)?;
        context.expect_held(&name, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn refusal_includes_remaining_ttl(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let start = context.now();
    context.acquire(&name, &token("theirs")).await?;
    let vote = context
        .node
        .acquire(&name, &token("mine"), millis(1))
        .await?;
    let remaining = expect_refused(vote)?.ok_or_else(unknown_ttl)?;
    expect_plausible_ttl(remaining, *MINUTE, context.now().duration_since(start))
}

pub(super) async fn lock_lasts_for_full_ttl(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    for nanos in [1_000_000, 1_000_001, 20_000_000, 60_500_001] {
        let name = resource(format!("{nanos}"));
        let ttl = ttl(Duration::from_nanos(nanos));
        // Read the clock before sending the request, so that the TTL cannot start before `start`.
        let start = context.now();
        context.acquire_for(&name, &mine, ttl).await?;
        let lifetime = context.wait_until_free(&name).await?.duration_since(start);
        ensure!(
            lifetime >= ttl.get(),
            "a lock with a TTL of {:?} was gone after {lifetime:?}.",
            ttl.get()
        );
    }
    // An error proportional to the TTL is too small to see with a short TTL. Check the remaining
    // time of a long one instead.
    let name = resource("long");
    let start = context.now();
    context.acquire_for(&name, &mine, *HOUR).await?;
    match context.expect_held(&name, &mine).await? {
        Some(remaining) => {
            expect_plausible_ttl(remaining, *HOUR, context.now().duration_since(start))
        }
        None => Ok(()),
    }
}

pub(super) async fn ttl_is_never_rounded_down(context: &Context<'_>) -> RuleResult {
    // Backends with one-second resolution often have a minimum TTL of one or two seconds, which
    // would mask the bug for shorter TTLs. The second TTL catches rounding to the nearest second.
    let checks = [2_999, 2_499]
        .map(|ttl| staggered_delays().map(|delay| check_lifetimes(context, millis(ttl), delay)));
    try_join_all(checks.into_iter().flatten()).await?;
    Ok(())
}

pub(super) async fn subsecond_extension_takes_effect(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let ttl = millis(3_000);
    let check = async |delay, age| {
        context.sleep(delay).await;
        let name = resource(format!("extended after {age} ms, offset {delay:?}"));
        context.acquire_for(&name, &mine, ttl).await?;
        context.sleep(Duration::from_millis(age)).await;
        let start = context.now();
        // On a slow machine, the lock may have expired.
        if context.node.extend(&name, &mine, ttl).await? == Vote::granted() {
            expect_lifetime(context, &name, start, ttl).await?;
        }
        RuleResult::Ok(())
    };
    // At these ages, the remaining time still looks like the full TTL when it is rounded up or to
    // the nearest second.
    let checks = [800, 400].map(|age| staggered_delays().map(|delay| check(delay, age)));
    try_join_all(checks.into_iter().flatten()).await?;
    Ok(())
}

/// Returns delays that spread checks across one second. A single check can miss a bug if the
/// server's clock has one-second resolution, or if expired keys are only deleted periodically.
fn staggered_delays() -> [Duration; 5] {
    [0, 200, 400, 600, 800].map(Duration::from_millis)
}

/// Sets `ttl` with each kind of request, and watches the keys until it has elapsed.
async fn check_lifetimes(context: &Context<'_>, ttl: Ttl, delay: Duration) -> RuleResult {
    context.sleep(delay).await;
    let node = &context.node;
    let mine = token("mine");
    let [acquired, extended, fenced, first, second] =
        ["acquired", "extended", "fenced", "first", "second"].map(|name| {
            resource(format!(
                "{name} {{{} ms, offset {delay:?}}}",
                ttl.as_millis()
            ))
        });
    let mut keys = vec![(&acquired, context.now())];
    context.acquire_for(&acquired, &mine, ttl).await?;
    context.acquire_for(&extended, &mine, millis(2_000)).await?;
    let start = context.now();
    // On a slow machine, the lock may have expired.
    if node.extend(&extended, &mine, ttl).await? == Vote::granted() {
        keys.push((&extended, start));
    }
    if node.info().supports(Capability::Fencing) {
        keys.push((&fenced, context.now()));
        node.acquire_fenced(&fenced, &mine, ttl, Fence::default())
            .await?;
    }
    if node.info().supports(Capability::MultiLock) {
        keys.push((&first, context.now()));
        node.acquire(pair([first.clone(), second]), &mine, ttl)
            .await?;
    }
    let checks = keys
        .into_iter()
        .map(|(name, start)| expect_lifetime(context, name, start, ttl));
    try_join_all(checks).await?;
    Ok(())
}

/// Fails if the key is gone earlier than `ttl` after `start`.
pub(super) async fn expect_lifetime(
    context: &Context<'_>,
    name: &Resource,
    start: Moment,
    ttl: Ttl,
) -> RuleResult {
    let ttl = ttl.get();
    // An expired key never comes back, so only the end of the TTL matters. Leave the server idle
    // until the other checks have set their keys.
    let middle = start.saturating_add(ttl / 2);
    context.sleep(middle.duration_since(context.now())).await;
    while context.now().duration_since(start) < ttl {
        let key = context.node.inspect(name).await?;
        let lifetime = context.now().duration_since(start);
        ensure!(
            key != KeyState::Free || lifetime >= ttl,
            "the lock {:?} with a TTL of {ttl:?} was gone after {lifetime:?}.",
            name.as_str()
        );
        // Poll more often toward the end, to catch a key that expires only slightly early.
        let remaining = start.saturating_add(ttl).duration_since(context.now());
        context
            .sleep((remaining / 3).max(Duration::from_millis(5)))
            .await;
    }
    Ok(())
}

pub(super) async fn lock_expires_after_ttl(context: &Context<'_>) -> RuleResult {
    for ttl in [1, 40] {
        let name = resource(format!("{ttl}"));
        context
            .acquire_for(&name, &token("mine"), millis(ttl))
            .await?;
        context.wait_until_free(&name).await?;
    }
    Ok(())
}

pub(super) async fn max_ttl_is_supported(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    for extends in [false, true] {
        let name = resource(format!("{extends}"));
        let start = context.now();
        if extends {
            context.acquire(&name, &mine).await?;
            expect_granted(
                "an extension",
                context.node.extend(&name, &mine, Ttl::MAX).await?,
            )?;
        } else {
            context.acquire_for(&name, &mine, Ttl::MAX).await?;
        }
        context.sleep(Duration::from_millis(5)).await;
        if let Some(remaining) = context.expect_held(&name, &mine).await? {
            expect_plausible_ttl(remaining, Ttl::MAX, context.now().duration_since(start))?;
        }
    }
    Ok(())
}

pub(super) async fn extend_postpones_expiry(context: &Context<'_>) -> RuleResult {
    extend_on_same_connection(context).await?;
    extend_on_other_connection(context).await
}

async fn extend_on_same_connection(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let first = millis(500);
    let longer = millis(800);
    for attempt in 0..MAX_ATTEMPTS {
        let name = resource(format!("{attempt}"));
        let start = context.now();
        context.acquire_for(&name, &mine, first).await?;
        let extended = context.now();
        let vote = context.node.extend(&name, &mine, longer).await?;
        if vote == Vote::not_held() && context.now().duration_since(start) >= first.get() {
            continue; // The machine was too slow.
        }
        expect_granted("an extension", vote)?;
        let lifetime = context
            .wait_until_free(&name)
            .await?
            .duration_since(extended);
        ensure!(
            lifetime >= longer.get(),
            "a lock extended to 800 ms was gone after {lifetime:?}."
        );
        return Ok(());
    }
    Err(RuleFailure::Violated(
        "the node could not complete two requests within 500 ms.".into(),
    ))
}

/// A process that adopts a lock extends a key that another connection has set.
async fn extend_on_other_connection(context: &Context<'_>) -> RuleResult {
    let other = context.subject.open().await;
    let mine = token("mine");
    let first = millis(500);
    for attempt in 0..MAX_ATTEMPTS {
        let name = resource(format!("adopted {attempt}"));
        let start = context.now();
        context.acquire_for(&name, &mine, first).await?;
        let vote = other.extend(&name, &mine, *HOUR).await?;
        if vote == Vote::not_held() && context.now().duration_since(start) >= first.get() {
            continue; // The machine was too slow.
        }
        expect_granted("an extension by another node", vote)?;
        // No matter how the backend rounds, the original TTL has elapsed once this key expires.
        let later = resource("later");
        context.acquire_for(&later, &mine, millis(600)).await?;
        context.wait_until_free(&later).await?;
        ensure!(
            context.node.inspect(&name).await? != KeyState::Free,
            "a lock that another node had extended to an hour was gone after its first TTL."
        );
        return Ok(());
    }
    Err(RuleFailure::Violated(
        "the node could not complete two requests within 500 ms.".into(),
    ))
}

pub(super) async fn extend_never_shortens_ttl(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let start = context.now();
    context.acquire(&name, &mine).await?;
    for shorter in [1_000, 1] {
        let vote = context.node.extend(&name, &mine, millis(shorter)).await?;
        expect_granted("a shorter extension", vote)?;
        context.sleep(Duration::from_millis(20)).await;
        if let Some(remaining) = context.expect_held(&name, &mine).await? {
            let threshold = MINUTE.get() / 2;
            let elapsed = context.now().duration_since(start);
            ensure!(
                remaining > threshold || elapsed > threshold,
                "{remaining:?} remained."
            );
        }
    }
    // The expiry must never move backward, whatever order the TTLs arrive in.
    let mut latest = start;
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    for _ in 0..50 {
        // A fixed xorshift sequence of TTLs between one millisecond and ten minutes.
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let ttl = millis(1 + random % 600_000);
        context.node.extend(&name, &mine, ttl).await?;
        if let Some(remaining) = context.expect_held(&name, &mine).await? {
            let expiry = context.now().saturating_add(remaining);
            ensure!(
                expiry.saturating_add(SLACK) >= latest,
                "{ttl:?} moved the expiry to an earlier time."
            );
            latest = latest.max(expiry);
        }
    }
    Ok(())
}

pub(super) async fn extend_never_creates_lock(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let vote = context.node.extend(&name, &mine, *MINUTE).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to an extension was {vote:?}."
    );
    context.expect_free(&name).await
}

pub(super) async fn extend_requires_holder_token(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let theirs = token("theirs");
    let name = resource("a minute");
    context.acquire(&name, &theirs).await?;
    expect_refused(context.node.extend(&name, &mine, *HOUR).await?)?;
    context.expect_held(&name, &theirs).await?;

    let name = resource("half a second");
    context.acquire_for(&name, &theirs, millis(500)).await?;
    context.node.extend(&name, &mine, *HOUR).await?;
    context.wait_until_free(&name).await?;
    Ok(())
}

pub(super) async fn extend_refuses_expired_lock(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire_for(&name, &mine, millis(5)).await?;
    context.wait_until_free(&name).await?;
    let vote = context.node.extend(&name, &mine, *MINUTE).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to an extension was {vote:?}."
    );
    context.expect_free(&name).await
}

pub(super) async fn extend_never_adds_expiry(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.subject.put_without_expiry(&name, &mine).await?;
    expect_granted(
        "an extension",
        context.node.extend(&name, &mine, millis(5)).await?,
    )?;
    context.sleep(Duration::from_millis(30)).await;
    // Extend again to prove that the key still exists. `inspect` may not treat a key without an
    // expiry as a lock.
    expect_granted(
        "a second extension",
        context.node.extend(&name, &mine, millis(5)).await?,
    )
}

pub(super) async fn release_frees_lock(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    expect_granted("a release", context.node.release(&name, &mine).await?)?;
    context.expect_free(&name).await?;
    context.acquire(&name, &token("theirs")).await
}

pub(super) async fn release_requires_holder_token(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let theirs = token("theirs");
    context.acquire(&name, &theirs).await?;
    for other in SIMILAR_TO_THEIRS {
        expect_refused(context.node.release(&name, &token(other)).await?)?;
        context.expect_held(&name, &theirs).await?;
    }
    Ok(())
}

pub(super) async fn release_refuses_free_resource(context: &Context<'_>) -> RuleResult {
    let free = resource("free");
    let expired = resource("expired");
    let mine = token("mine");
    context.acquire_for(&expired, &mine, millis(5)).await?;
    context.wait_until_free(&expired).await?;
    for name in [free, expired] {
        let vote = context.node.release(&name, &mine).await?;
        ensure!(
            vote == Vote::not_held(),
            "the response to the release of {name:?} was {vote:?}."
        );
    }
    Ok(())
}

pub(super) async fn second_release_is_refused(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.node.release(&name, &mine).await?;
    let vote = context.node.release(&name, &mine).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to the second release was {vote:?}."
    );
    Ok(())
}

pub(super) async fn inspect_returns_token(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.expect_free(&name).await?;
    context.acquire(&name, &mine).await?;
    context.expect_held(&name, &mine).await?;
    context.node.release(&name, &mine).await?;
    context.expect_free(&name).await
}

pub(super) async fn inspect_returns_remaining_ttl(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let start = context.now();
    context.acquire(&name, &mine).await?;
    let first = context
        .expect_held(&name, &mine)
        .await?
        .ok_or_else(unknown_ttl)?;
    expect_plausible_ttl(first, *MINUTE, context.now().duration_since(start))?;
    context.sleep(TTL_TOLERANCE).await;
    let second = context
        .expect_held(&name, &mine)
        .await?
        .ok_or_else(unknown_ttl)?;
    expect_plausible_ttl(second, *MINUTE, context.now().duration_since(start))?;
    ensure!(
        second < first,
        "the remaining TTL went from {first:?} to {second:?} in one second."
    );
    Ok(())
}

pub(super) async fn inspect_all_returns_multiple_resources_in_order(
    context: &Context<'_>,
) -> RuleResult {
    let mine = token("mine");
    context.acquire(&resource("b"), &mine).await?;
    let keys = context
        .node
        .inspect_all(&pair(["a", "b"].map(resource)))
        .await?;
    ensure!(
        matches!(&keys[..], [KeyState::Free, KeyState::Held { token, .. }] if *token == mine),
        "a free and a held resource were reported as {keys:?}."
    );
    Ok(())
}

pub(super) async fn inspect_has_no_side_effects(context: &Context<'_>) -> RuleResult {
    let free = resource("free");
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    for _ in 0..3 {
        context.expect_free(&free).await?;
        context.expect_held(&name, &mine).await?;
    }
    context.acquire(&free, &mine).await?;
    // A lock must expire even while it is being inspected continuously.
    let inspected = resource("inspected");
    context.acquire_for(&inspected, &mine, millis(300)).await?;
    context.wait_until_free(&inspected).await?;
    Ok(())
}

fn pair(resources: [Resource; 2]) -> ResourceSet {
    ResourceSet::new(resources).expect("the set is not empty")
}

/// Tokens that a faulty comparison could mistake for `theirs`.
const SIMILAR_TO_THEIRS: [&str; 5] = ["mine", "their", "theirs!", "THEIRS", "theirs\0"];

/// Allows for backends that report TTLs in whole seconds, and for stalls on the test machine.
const SLACK: Duration = Duration::from_secs(5);
