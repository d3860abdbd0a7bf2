//! Arbitrary tokens and resource names, node labels, and server IDs.

use std::{sync::Arc, time::Duration};

use redlock_core::{LockNode, Resource, ServerId, Token};

use super::{
    context::{
        Context, MINUTE, RuleFailure, RuleResult, ensure, granted, refused, resource, token,
    },
    errors::some_errors,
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
        use_lock(context, &name, &token(mine)).await?;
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
        use_lock(context, &resource(name), &mine).await?;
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
        granted("a release", context.node.release(name, mine).await?)?;
        context.expect_free(name).await?;
        for (name, mine) in &locks[index + 1..] {
            context.expect_held(name, mine).await?;
        }
    }
    Ok(())
}

/// Runs every operation on one lock.
async fn use_lock(context: &Context<'_>, name: &Resource, mine: &Token) -> RuleResult {
    let theirs = token("theirs");
    context.acquire(name, mine).await?;
    context.expect_held(name, mine).await?;
    granted(
        "a repeated acquire",
        context.node.acquire(name, mine, *MINUTE).await?,
    )?;
    refused(context.node.acquire(name, &theirs, *MINUTE).await?)?;
    granted(
        "an extension",
        context.node.extend(name, mine, *MINUTE).await?,
    )?;
    granted("a release", context.node.release(name, mine).await?)?;
    context.expect_free(name).await
}

pub(super) async fn no_credentials_are_shown(context: &Context<'_>) -> RuleResult {
    let secrets = context.subject.secrets()?;
    let mut shown = vec![
        context.node.label().to_owned(),
        format!("{:?}", context.node),
    ];
    context.acquire(&resource("taken"), &token("mine")).await?;
    if let Ok(errors) = some_errors(context).await {
        shown.extend(
            errors
                .iter()
                .flat_map(|error| [error.to_string(), format!("{error:?}")]),
        );
    }
    shown.push(format!("{:?}", context.node));
    for secret in secrets {
        ensure!(
            !shown.iter().any(|text| text.contains(&secret)),
            "a secret was exposed."
        );
    }
    Ok(())
}

pub(super) async fn the_label_is_stable(context: &Context<'_>) -> RuleResult {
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

pub(super) async fn all_nodes_of_a_store_have_the_same_locks(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    let other = context.subject.open().await;
    context.acquire(&name, &mine).await?;
    refused(other.acquire(&name, &theirs, *MINUTE).await?)?;
    granted(
        "a repeated acquire",
        other.acquire(&name, &mine, *MINUTE).await?,
    )?;
    granted("an extension", other.extend(&name, &mine, *MINUTE).await?)?;
    granted("a release", other.release(&name, &mine).await?)?;
    context.expect_free(&name).await
}

pub(super) async fn nodes_of_one_store_have_the_same_id(context: &Context<'_>) -> RuleResult {
    let other = context.subject.open().await;
    let id = identify(&context.node).await?;
    let same = identify(&other).await?;
    ensure!(
        id == same,
        "two nodes on the same server report the IDs {id:?} and {same:?}."
    );
    context.sleep(Duration::from_millis(5)).await;
    let later = identify(&context.node).await?;
    ensure!(
        id == later,
        "the server ID changed from {id:?} to {later:?}."
    );
    id.map(drop).ok_or_else(unknown_id)
}

pub(super) async fn nodes_of_different_stores_have_different_ids(
    context: &Context<'_>,
) -> RuleResult {
    let other = context.subject.open_independent_node().await?;
    let id = identify(&context.node).await?.ok_or_else(unknown_id)?;
    let other = identify(&other).await?.ok_or_else(unknown_id)?;
    ensure!(id != other, "two servers share the ID {id:?}.");
    Ok(())
}

/// Returns a node's server ID, which the node may only know after its first request.
async fn identify(node: &Arc<dyn LockNode>) -> RuleResult<Option<ServerId>> {
    let name = resource("identify");
    let mine = token("mine");
    node.acquire(&name, &mine, *MINUTE).await?;
    node.release(&name, &mine).await?;
    Ok(node.info().server_id())
}

fn unknown_id() -> RuleFailure {
    RuleFailure::NotApplicable("the node does not report a server ID".into())
}
