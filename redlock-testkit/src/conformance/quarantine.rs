//! Nodes with the restart policy [`RestartPolicy::Quarantine`].

use std::time::Duration;

use redlock_core::{
    Capability, Delivery, Drift, FailureKind, Fence, NodeError, RestartPolicy, Vote,
};

use super::context::{
    Context, MAX_ATTEMPTS, RESPONSE_TIMEOUT, RuleFailure, RuleResult, ensure, expect_granted,
    millis, resource, token,
};
use crate::NodeExt;

pub(super) async fn acquire_fails_during_quarantine(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let max_ttl = millis(MAX_TTL_MILLIS);
    let mut attempts = 0;
    let (node, before, opened, remaining) = loop {
        let before = context.now();
        let node = context.subject.open_in_quarantine(max_ttl).await?;
        let opened = context.now();
        let mut remaining = expect_quarantined(node.acquire(&name, &mine, max_ttl).await);
        if remaining.is_ok() && node.info().supports(Capability::Fencing) {
            let fenced = node
                .acquire_fenced(&name, &mine, max_ttl, Fence::default())
                .await;
            remaining = expect_quarantined(fenced).and(remaining);
        }
        attempts += 1;
        // On a slow machine, the quarantine may have ended before the requests arrived.
        let is_late = context.now().duration_since(before) >= max_ttl.get();
        if remaining.is_ok() || !is_late || attempts == MAX_ATTEMPTS {
            break (node, before, opened, remaining?);
        }
    };
    let duration = RestartPolicy::Quarantine { max_ttl }.quarantine(Drift::default());
    let elapsed = context.now().duration_since(before);
    let plausible = remaining <= duration + UPTIME_TOLERANCE
        && remaining + elapsed + UPTIME_TOLERANCE >= max_ttl.get();
    ensure!(
        plausible,
        "a {duration:?} quarantine had {remaining:?} left."
    );
    // A node in quarantine still executes releases.
    let vote = node.release(&name, &mine).await?;
    ensure!(
        vote == Vote::not_held(),
        "the response to a release was {vote:?}."
    );

    let deadline = opened.saturating_add(duration + RESPONSE_TIMEOUT);
    let vote = loop {
        match node.acquire(&name, &mine, max_ttl).await {
            Ok(vote) => break vote,
            Err(error) => ensure!(
                error.kind() == FailureKind::Quarantined && context.now() < deadline,
                "after a quarantine of {duration:?}, the error was: {error}."
            ),
        }
        context.sleep(Duration::from_millis(5)).await;
    };
    expect_granted("an acquire after the quarantine", vote)?;
    let lasted = context.now().duration_since(before);
    ensure!(
        lasted >= max_ttl.get(),
        "the quarantine ended after {lasted:?}."
    );
    Ok(())
}

/// The limit must apply even before a restart. Otherwise, an existing lock could outlast a later
/// quarantine.
pub(super) async fn ttl_above_quarantine_limit_is_rejected(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let longer = millis(MAX_TTL_MILLIS + 1);
    let node = context
        .subject
        .open_in_quarantine(millis(MAX_TTL_MILLIS))
        .await?;
    expect_rejected("an acquire", node.acquire(&name, &mine, longer).await)?;
    expect_rejected("an extension", node.extend(&name, &mine, longer).await)?;
    if node.info().supports(Capability::Fencing) {
        let acquired = node
            .acquire_fenced(&name, &mine, longer, Fence::default())
            .await;
        expect_rejected("a fenced acquire", acquired)?;
    }
    Ok(())
}

/// Checks that an acquire failed because of the quarantine. Returns the remaining time.
fn expect_quarantined(response: Result<Vote, NodeError>) -> RuleResult<Duration> {
    let error = match response {
        Err(error) if error.kind() == FailureKind::Quarantined => error,
        other => {
            let violation = format!("the response to an acquire was {other:?}.");
            return Err(RuleFailure::Violated(violation));
        }
    };
    let delivery = error.delivery();
    // A node that knows how long the quarantine lasts need not send the request.
    let not_executed = [Delivery::Refused, Delivery::NotSent].contains(&delivery);
    ensure!(
        not_executed,
        "the error's delivery status was {delivery:?}."
    );
    let unknown = || RuleFailure::Violated("the error does not contain the remaining time.".into());
    error.quarantine().ok_or_else(unknown)
}

fn expect_rejected(request: &str, response: Result<Vote, NodeError>) -> RuleResult {
    let rejected = response
        .as_ref()
        .is_err_and(|error| error.kind() == FailureKind::Misconfigured);
    ensure!(
        rejected,
        "the response to {request} with a TTL above {MAX_TTL_MILLIS} ms was {response:?}."
    );
    Ok(())
}

/// The longest TTL that the node accepts, in milliseconds.
const MAX_TTL_MILLIS: u64 = 200;

/// Servers report their uptime in whole seconds.
const UPTIME_TOLERANCE: Duration = Duration::from_millis(1_010);
