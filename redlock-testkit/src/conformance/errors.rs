//! What a node does if it cannot execute a request.

use std::{sync::Arc, time::Duration};

use redlock_core::{Capability, FailureKind, Fence, LockNode, NodeError, Resource, Token, Vote};

use super::context::{
    Context, MINUTE, RESPONSE_TIMEOUT, RuleResult, ensure, expect_granted, expect_refused,
    resource, token,
};
use crate::NodeExt;

pub(super) async fn unsupported_requests_are_rejected(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    if !node.info().supports(Capability::Fencing) {
        expect_unsupported(
            "raise_fence",
            node.raise_fence(&name, &mine, Fence::new(1)).await,
        )?;
    }
    if !node.info().supports(Capability::Notifications) {
        expect_unsupported("subscribe", node.subscribe_to(&name, None).await)?;
    }
    if !node.info().supports(Capability::Admin) {
        expect_unsupported("list", node.list("", None).await)?;
        expect_unsupported("reset", node.reset(&name).await)?;
    }
    if node.info().supports(Capability::Queue) {
        let kind = node
            .queue_length(&name)
            .await
            .err()
            .map(|error| error.kind());
        ensure!(
            kind != Some(FailureKind::Unsupported),
            "the node advertises a queue but does not support `queue_length`."
        );
    }
    context.expect_held(&name, &mine).await?;
    // Every node receives releases like this one, even if it doesn't support notifications.
    let vote = node.release_and_notify(&name, &mine).await?;
    ensure!(
        vote == Vote::granted(),
        "the response to a release with a notification was {vote:?}."
    );
    Ok(())
}

fn expect_unsupported<T>(request: &str, result: Result<T, NodeError>) -> RuleResult {
    let kind = result.err().map(|error| error.kind());
    ensure!(
        kind == Some(FailureKind::Unsupported),
        "the error kind for {request} was {kind:?}."
    );
    Ok(())
}

pub(super) async fn unrelated_data_is_never_modified(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    context.subject.put_unrelated_data(&name).await?;
    let before = context.subject.read_unrelated_data(&name).await?;
    call_errors(&context.node, &name, &token("mine")).await;
    let after = context.subject.read_unrelated_data(&name).await?;
    ensure!(before == after, "the key was modified.");
    Ok(())
}

pub(super) async fn requests_fail_on_unrelated_data(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    context.subject.put_unrelated_data(&name).await?;
    expect_all_failed(call_errors(&context.node, &name, &token("mine")).await)?;
    // Other resources are not affected.
    context.acquire(&resource("other"), &token("mine")).await
}

pub(super) async fn requests_fail_when_unreachable(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    let new = context.subject.open().await;
    context.subject.make_unreachable().await?;
    for node in [&context.node, &new] {
        expect_all_failed(call_errors(node, &name, &mine).await)?;
        expect_all_failed(call_errors(node, &resource("free"), &mine).await)?;
    }
    Ok(())
}

pub(super) async fn errors_include_label(context: &Context<'_>) -> RuleResult {
    for error in collect_errors(context).await? {
        let label = context.node.label();
        ensure!(
            error.label() == label,
            "an error from {label} is labeled {}.",
            error.label()
        );
        ensure!(
            error.to_string().starts_with(label),
            "the error message does not start with {label}: {error}."
        );
    }
    Ok(())
}

pub(super) async fn flushed_scripts_are_reloaded(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let subject = context.subject;
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    context.acquire(&name, &mine).await?;
    node.release(&name, &mine).await?;
    subject.flush_script_cache().await?;
    context.acquire(&name, &mine).await?;
    subject.flush_script_cache().await?;
    expect_refused(node.acquire(&name, &theirs, *MINUTE).await?)?;
    subject.flush_script_cache().await?;
    expect_granted("an extension", node.extend(&name, &mine, *MINUTE).await?)?;
    subject.flush_script_cache().await?;
    context.expect_held(&name, &mine).await?;
    subject.flush_script_cache().await?;
    expect_granted("a release", node.release(&name, &mine).await?)
}

pub(super) async fn node_reconnects_after_disconnect(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    context.acquire(&name, &mine).await?;
    context.subject.close_connections().await?;
    // Requests on the old connection may fail.
    let deadline = context.now().saturating_add(RESPONSE_TIMEOUT);
    while let Err(error) = context.node.inspect(&name).await {
        ensure!(
            context.now() < deadline,
            "after {RESPONSE_TIMEOUT:?}, the error was: {error}."
        );
        context.sleep(Duration::from_millis(10)).await;
    }
    context.expect_held(&name, &mine).await?;
    expect_granted("a release", context.node.release(&name, &mine).await?)
}

/// Collects the node's errors from every failure scenario that the subject can set up.
pub(super) async fn collect_errors(context: &Context<'_>) -> RuleResult<Vec<NodeError>> {
    let name = resource("r");
    let mine = token("mine");
    let unrelated = context.subject.put_unrelated_data(&name).await;
    let mut found = Vec::new();
    if unrelated.is_ok() {
        found.extend(call_errors(&context.node, &name, &mine).await);
    }
    match (context.subject.make_unreachable().await, unrelated) {
        (Ok(()), _) => found.extend(call_errors(&context.node, &resource("away"), &mine).await),
        (Err(_), Ok(())) => {}
        (Err(reason), Err(_)) => return Err(reason.into()),
    }
    Ok(found.into_iter().flatten().collect())
}

/// Makes the four calls that every node supports, and returns their errors.
async fn call_errors(
    node: &Arc<dyn LockNode>,
    name: &Resource,
    mine: &Token,
) -> [Option<NodeError>; 4] {
    [
        node.acquire(name, mine, *MINUTE).await.err(),
        node.extend(name, mine, *MINUTE).await.err(),
        node.release(name, mine).await.err(),
        node.inspect(name).await.err(),
    ]
}

fn expect_all_failed(errors: [Option<NodeError>; 4]) -> RuleResult {
    for (call, error) in ["acquire", "extend", "release", "inspect"]
        .iter()
        .zip(errors)
    {
        ensure!(error.is_some(), "{call} did not return an error.");
    }
    Ok(())
}
