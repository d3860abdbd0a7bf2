//! Shared configurations.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::FutureExt;
use redlock_core::Capability;

use super::{
    admin::list,
    context::{Context, MINUTE, RuleResult, ensure, failed, millis, refused, resource, token},
};
use crate::NodeExt;

pub(super) async fn the_first_configuration_is_returned_to_all(
    context: &Context<'_>,
) -> RuleResult {
    let (name, other) = (resource("fleet"), context.subject.open().await);
    store(context, "fleet", "first", "first").await?;
    for (node, config) in [(&context.node, "first"), (&other, "second"), (&context.node, "second")]
    {
        let found = node.shared_config(&name, config).await?;
        ensure!(found == "first", "the answer to {config:?} was {found:?} instead of \"first\".");
    }
    Ok(())
}

pub(super) async fn concurrent_clients_get_the_same_configuration(
    context: &Context<'_>,
) -> RuleResult {
    let nodes = [Arc::clone(&context.node), context.subject.open().await];
    for round in 0..5 {
        let calls = (0..32).map(|number| {
            let (node, name) = (Arc::clone(&nodes[number % 2]), resource(format!("{round}")));
            async move { node.shared_config(&name, &format!("config {number}")).await }.boxed()
        });
        let found = context.join_all(calls).await?;
        let found = found.into_iter().collect::<Result<BTreeSet<_>, _>>()?;
        let is_one_of_them = found.first().is_some_and(|found| found.starts_with("config "));
        ensure!(found.len() == 1 && is_one_of_them, "32 requests were answered with {found:?}.");
    }
    Ok(())
}

pub(super) async fn a_shared_configuration_does_not_expire(context: &Context<'_>) -> RuleResult {
    let (name, mine) = (resource("fleet"), token("mine"));
    store(context, "fleet", "first", "first").await?;
    context.acquire_for(&name, &mine, millis(100)).await?;
    context.wait_until_free(&name).await?;
    context.sleep(Duration::from_millis(100)).await;
    store(context, "fleet", "second", "first").await
}

pub(super) async fn a_shared_configuration_is_not_a_lock(context: &Context<'_>) -> RuleResult {
    let (node, name, mine) = (&context.node, resource("fleet"), token("mine"));
    store(context, "fleet", "first", "first").await?;
    context.expect_free(&name).await?;
    context.acquire(&name, &mine).await?;
    refused(node.acquire(&name, &token("theirs"), *MINUTE).await?)?;
    store(context, "fleet", "second", "first").await?;
    if node.supports(Capability::Admin) {
        let holder = node.reset(&name).await?;
        ensure!(holder.as_ref() == Some(&mine), "a reset returned {holder:?}, not {mine:?}.");
    } else {
        node.release(&name, &mine).await?;
    }
    store(context, "fleet", "third", "first").await
}

pub(super) async fn a_list_contains_no_configurations(context: &Context<'_>) -> RuleResult {
    store(context, "fleet", "first", "first").await?;
    let found = list(context, "").await?;
    ensure!(found.is_empty(), "without a lock, {:?} was listed.", found.keys());
    Ok(())
}

pub(super) async fn configurations_can_be_any_text(context: &Context<'_>) -> RuleResult {
    let texts = ["a", "A", "a b", " a ", "{a}", "'a\"", "%s\n\0", "ключ", "7", "-1"];
    for text in texts {
        store(context, text, text, text).await?;
    }
    let long = "long ".repeat(1_000);
    store(context, "long", &long, &long).await?;
    for text in texts {
        store(context, text, "other", text).await?;
    }
    Ok(())
}

pub(super) async fn a_configuration_on_an_unreachable_store_is_an_error(
    context: &Context<'_>,
) -> RuleResult {
    let node = &context.node;
    context.subject.take_away().await?;
    failed(node, "shared_config", node.shared_config(&resource("fleet"), "first").await)
}

/// Calls `shared_config`, and checks which configuration is stored afterwards.
async fn store(context: &Context<'_>, name: &str, config: &str, expected: &str) -> RuleResult {
    let found = context.node.shared_config(&resource(name), config).await?;
    ensure!(found == expected, "the answer to {config:?} for {name:?} was {found:?}.");
    Ok(())
}
