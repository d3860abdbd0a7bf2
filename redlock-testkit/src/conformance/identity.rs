//! Arbitrary tokens and resource names, node labels, and server IDs.

use std::{sync::Arc, time::Duration};

use redlock_core::{LockNode, Resource, ServerId, Token};

use super::{
    context::{
        Context, MINUTE, RuleFailure, RuleResult, ensure, expect_granted, expect_refused, resource,
        token,
    },
    errors::collect_errors,
};
use crate::NodeExt;

pub(super) async fn tokens_can_be_any_bytes(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let long = [0xAB; 1_024];
    let tokens: [&[u8]; 12] = [
        b"\0",
        b"0",
        b" ",
        b"\xff\xfe\r\n\0x",
        b"\r\n$3\r\nDEL\r\n",
        b"'); DROP TABLE locks; --",
        b"\"] .. KEYS[1] --",
        b"%d${x}\\",
        "ключ".as_bytes(),
        &long,
        // A client library can mistake these values for a status or a subscription message.
        b"OK",
        b"subscribe",
    ];
    for mine in tokens {
        exercise_lock(context, &name, &token(mine)).await?;
    }
    Ok(())
}

pub(super) async fn names_can_be_any_text(context: &Context<'_>) -> RuleResult {
    let mine = token("mine");
    let long = "long ".repeat(14_000);
    let names = [
        " ",
        "\0",
        "0",
        "{tag}:*?[x]",
        "{}",
        "a\r\nb",
        "'; DROP TABLE locks; --",
        "\"] return 1 --",
        "%d%s${x}\\",
        "../../etc/passwd",
        "clé ключ 鍵 🔑",
        &long,
    ];
    for name in names {
        exercise_lock(context, &resource(name), &mine).await?;
    }
    Ok(())
}

pub(super) async fn resources_are_independent(context: &Context<'_>) -> RuleResult {
    let names = [
        "r", "R", "r ", " r", "r\0", "r\0x", "rr", "r*", "r%", "?", "_", "{r}", "r:r", "é",
        "e\u{301}", "1", "01", "1.0",
    ];
    let locks: Vec<(Resource, Token)> = names
        .iter()
        .enumerate()
        .map(|(index, name)| (resource(*name), token(format!("{index}"))))
        .collect();
    for (name, mine) in &locks {
        context.acquire(name, mine).await?;
    }
    for (index, (name, mine)) in locks.iter().enumerate() {
        expect_granted("a release", context.node.release(name, mine).await?)?;
        context.expect_free(name).await?;
        for (name, mine) in &locks[index + 1..] {
            context.expect_held(name, mine).await?;
        }
    }
    Ok(())
}

/// Runs every operation on one lock.
async fn exercise_lock(context: &Context<'_>, name: &Resource, mine: &Token) -> RuleResult {
    let theirs = token("theirs");
    context.acquire(name, mine).await?;
    context.expect_held(name, mine).await?;
    expect_granted(
        "a repeated acquire",
        context.node.acquire(name, mine, *MINUTE).await?,
    )?;
    expect_refused(context.node.acquire(name, &theirs, *MINUTE).await?)?;
    expect_granted(
        "an extension",
        context.node.extend(name, mine, *MINUTE).await?,
    )?;
    expect_granted("a release", context.node.release(name, mine).await?)?;
    context.expect_free(name).await
}

pub(super) async fn credentials_are_redacted(context: &Context<'_>) -> RuleResult {
    let secrets = context.subject.secrets()?;
    let mut outputs = vec![
        context.node.label().to_owned(),
        format!("{:?}", context.node),
    ];
    context.acquire(&resource("taken"), &token("mine")).await?;
    if let Ok(errors) = collect_errors(context).await {
        outputs.extend(
            errors
                .iter()
                .flat_map(|error| [error.to_string(), format!("{error:?}")]),
        );
    }
    outputs.push(format!("{:?}", context.node));
    for secret in secrets {
        ensure!(
            !outputs.iter().any(|text| text.contains(&secret)),
            "a secret was exposed."
        );
    }
    Ok(())
}

pub(super) async fn label_is_stable(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let label = context.node.label().to_owned();
    ensure!(!label.is_empty(), "the label is empty.");
    context.acquire(&name, &mine).await?;
    context.node.release(&name, &mine).await?;
    let later = context.node.label();
    ensure!(label == later, "the label changed from {label} to {later}.");
    if context.subject.make_unreachable().await.is_ok() {
        drop(context.node.inspect(&name).await);
        let later = context.node.label();
        ensure!(
            label == later,
            "after an error, the label changed from {label} to {later}."
        );
    }
    Ok(())
}

pub(super) async fn nodes_on_same_server_share_locks(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    let other = context.subject.open().await;
    context.acquire(&name, &mine).await?;
    expect_refused(other.acquire(&name, &theirs, *MINUTE).await?)?;
    expect_granted(
        "a repeated acquire",
        other.acquire(&name, &mine, *MINUTE).await?,
    )?;
    expect_granted("an extension", other.extend(&name, &mine, *MINUTE).await?)?;
    expect_granted("a release", other.release(&name, &mine).await?)?;
    context.expect_free(&name).await
}

pub(super) async fn nodes_on_same_server_share_id(context: &Context<'_>) -> RuleResult {
    let other = context.subject.open().await;
    let id = fetch_server_id(&context.node).await?;
    let same = fetch_server_id(&other).await?;
    ensure!(
        id == same,
        "two nodes on the same server report the IDs {id:?} and {same:?}."
    );
    context.sleep(Duration::from_millis(5)).await;
    let later = fetch_server_id(&context.node).await?;
    ensure!(
        id == later,
        "the server ID changed from {id:?} to {later:?}."
    );
    id.map(drop).ok_or_else(unknown_id)
}

pub(super) async fn server_ids_are_unique(context: &Context<'_>) -> RuleResult {
    let other = context.subject.open_independent_node().await?;
    let id = fetch_server_id(&context.node)
        .await?
        .ok_or_else(unknown_id)?;
    let other = fetch_server_id(&other).await?.ok_or_else(unknown_id)?;
    ensure!(id != other, "two servers share the ID {id:?}.");
    Ok(())
}

/// Returns a node's server ID, which the node may only know after its first request.
async fn fetch_server_id(node: &Arc<dyn LockNode>) -> RuleResult<Option<ServerId>> {
    let name = resource("identify");
    let mine = token("mine");
    node.acquire(&name, &mine, *MINUTE).await?;
    node.release(&name, &mine).await?;
    Ok(node.info().server_id())
}

fn unknown_id() -> RuleFailure {
    RuleFailure::Skipped("the node does not report a server ID".into())
}
