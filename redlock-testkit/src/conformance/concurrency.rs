//! Concurrent requests and cancelled calls.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{Capability, Fence, LockNode, NodeError, Resource, Ticket, Token, Vote};

use super::context::{
    Context, HOUR, MAX_POLLS, MINUTE, RuleFailure, RuleResult, ensure, expect_granted,
    poll_at_most, resource, token, yield_now,
};
use crate::{NodeExt, RequestKind};

pub(super) async fn concurrent_acquires_have_one_winner(context: &Context<'_>) -> RuleResult {
    let nodes = [Arc::clone(&context.node), context.subject.open().await];
    for round in 0..5 {
        let calls = (0..64).map(|number| {
            let node = Arc::clone(&nodes[number % 2]);
            let name = resource(format!("{round}"));
            async move {
                node.acquire(&name, &token(format!("{number}")), *MINUTE)
                    .await
            }
            .boxed()
        });
        let votes = context.join_all(calls).await?;
        let votes = votes.into_iter().collect::<Result<Vec<_>, _>>()?;
        let granted = votes
            .iter()
            .filter(|vote| **vote == Vote::granted())
            .count();
        ensure!(granted == 1, "{granted} of 64 acquires were granted.");
    }
    Ok(())
}

pub(super) async fn concurrent_releases_have_one_winner(context: &Context<'_>) -> RuleResult {
    let first = token("first");
    let next = token("next");
    for [one, other] in DELAYS {
        let name = resource(format!("{one} {other}"));
        context.acquire(&name, &first).await?;
        let nodes = [
            (one, Arc::clone(&context.node)),
            (other, context.subject.open().await),
        ];
        let [one, other] = nodes.map(|(delay, node)| {
            let name = name.clone();
            let first = first.clone();
            async move {
                yield_times(delay).await;
                node.release(&name, &first).await
            }
            .boxed()
        });
        let acquire = acquire_when_free(context, &name, &next);
        let votes = context.join_all([one, other, acquire]).await?;
        let votes = votes.into_iter().collect::<Result<Vec<_>, _>>()?;
        let granted = votes
            .iter()
            .take(2)
            .filter(|vote| **vote == Vote::granted())
            .count();
        ensure!(granted == 1, "{granted} of two releases were granted.");
        context.expect_held(&name, &next).await?;
    }
    Ok(())
}

pub(super) async fn racing_extend_does_not_affect_next_holder(context: &Context<'_>) -> RuleResult {
    let first = token("first");
    let next = token("next");
    for [extend_delay, release_delay] in DELAYS {
        let name = resource(format!("{extend_delay} {release_delay}"));
        context.acquire(&name, &first).await?;
        let other = context.subject.open().await;
        let extend = {
            let node = Arc::clone(&context.node);
            let name = name.clone();
            let first = first.clone();
            async move {
                yield_times(extend_delay).await;
                node.extend(&name, &first, *HOUR).await
            }
            .boxed()
        };
        let release = {
            let name = name.clone();
            let first = first.clone();
            async move {
                yield_times(release_delay).await;
                other.release(&name, &first).await
            }
            .boxed()
        };
        let acquire = acquire_when_free(context, &name, &next);
        let votes = context.join_all([extend, release, acquire]).await?;
        votes.into_iter().collect::<Result<Vec<_>, _>>()?;
        if let Some(remaining) = context.expect_held(&name, &next).await? {
            let extended = remaining > MINUTE.get() * 2;
            ensure!(
                !extended,
                "the next holder's one-minute lock had {remaining:?} left."
            );
        }
    }
    Ok(())
}

/// Retries an acquire until it is granted.
fn acquire_when_free(
    context: &Context<'_>,
    name: &Resource,
    token: &Token,
) -> BoxFuture<'static, Result<Vote, NodeError>> {
    let node = Arc::clone(&context.node);
    let name = name.clone();
    let token = token.clone();
    async move {
        // Limit the attempts instead of the time, because a paused clock would never reach a
        // timeout.
        for _ in 0..100_000 {
            match node.acquire(&name, &token, *MINUTE).await? {
                Vote::Refused(_) => yield_now().await,
                vote => return Ok(vote),
            }
        }
        Ok(Vote::held_by_another(None))
    }
    .boxed()
}

async fn yield_times(times: u32) {
    for _ in 0..times {
        yield_now().await;
    }
}

/// How many times each of two racing calls yields before it starts, so that either can win.
const DELAYS: [[u32; 2]; 8] = [
    [0, 0],
    [0, 1],
    [1, 0],
    [0, 2],
    [2, 0],
    [0, 4],
    [4, 0],
    [0, 8],
];

/// Cancels each kind of call after zero polls, one poll and so on, until the call completes.
pub(super) async fn calls_are_cancel_safe(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let mine = token("mine");
    let theirs = token("theirs");
    let mut kinds = vec![
        RequestKind::Acquire,
        RequestKind::Extend,
        RequestKind::Release,
        RequestKind::Inspect,
    ];
    let optional = [
        (Capability::Fencing, RequestKind::RaiseFence),
        (Capability::Notifications, RequestKind::Subscribe),
        (Capability::Queue, RequestKind::LeaveQueue),
        (Capability::Queue, RequestKind::QueueLength),
        (Capability::Admin, RequestKind::List),
        (Capability::Admin, RequestKind::Reset),
    ];
    kinds.extend(
        optional
            .iter()
            .filter(|(required, _)| node.info().supports(*required))
            .map(|(_, kind)| kind),
    );
    for kind in kinds {
        for polls in 0..=MAX_POLLS {
            ensure!(
                polls < MAX_POLLS,
                "{kind:?} was still pending after {MAX_POLLS} polls."
            );
            let name = resource(format!("{kind:?} {polls}"));
            if kind != RequestKind::Acquire {
                context.acquire(&name, &mine).await?;
            }
            let call = async {
                match kind {
                    RequestKind::Acquire => drop(node.acquire(&name, &mine, *MINUTE).await?),
                    RequestKind::RaiseFence => {
                        node.raise_fence(&name, &mine, Fence::default()).await?;
                    }
                    RequestKind::Extend => drop(node.extend(&name, &mine, *MINUTE).await?),
                    RequestKind::Release => drop(node.release(&name, &mine).await?),
                    RequestKind::Inspect => drop(node.inspect(&name).await?),
                    RequestKind::Subscribe => drop(node.subscribe_to(&name, None).await?),
                    RequestKind::LeaveQueue => {
                        node.leave_queue(&(&name).into(), Ticket::after(0, 0, MINUTE.get()))
                            .await?
                    }
                    RequestKind::QueueLength => drop(node.queue_length(&name).await?),
                    RequestKind::List => drop(node.list(name.as_str(), None).await?),
                    RequestKind::Reset => drop(node.reset(&name).await?),
                }
                Ok::<_, NodeError>(())
            };
            let completed = poll_at_most(call, polls).await.transpose()?.is_some();

            let other = resource(format!("after {kind:?} {polls}"));
            context.acquire(&other, &theirs).await?;
            context.expect_held(&other, &theirs).await?;
            expect_granted(
                "a release after a dropped call",
                node.release(&other, &theirs).await?,
            )?;
            if completed {
                break;
            }
        }
    }
    Ok(())
}

/// Tests both a connected node and new nodes, for which the dropped call also opens the connection.
pub(super) async fn cancelled_acquire_never_runs_after_release(
    context: &Context<'_>,
) -> RuleResult {
    let mine = token("mine");
    context.expect_free(&resource("connect")).await?;
    let mut names = Vec::new();
    for is_new in [false, true] {
        for polls in 0..=MAX_POLLS {
            ensure!(
                polls < MAX_POLLS,
                "an acquire was still pending after {MAX_POLLS} polls."
            );
            let node = match is_new {
                true => context.subject.open().await,
                false => Arc::<dyn LockNode>::clone(&context.node),
            };
            let name = resource(format!("{is_new} {polls}"));
            let acquire = node.acquire(&name, &mine, *MINUTE);
            let completed = poll_at_most(acquire, polls).await.transpose()?.is_some();
            node.release(&name, &mine).await?;
            names.push(name);
            if completed {
                break;
            }
        }
    }
    // A cancelled acquire may still be in flight, so give it time to execute.
    context.sleep(Duration::from_millis(100)).await;
    for name in &names {
        let free = context.expect_free(name).await;
        free.map_err(|_| RuleFailure::Violated(format!("the key {name:?} still exists.")))?;
    }
    Ok(())
}
