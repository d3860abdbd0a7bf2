//! Mutual exclusion among clients that race on multiple threads while holders release or crash.

use std::{
    future::{Future, poll_fn},
    sync::{Arc, Barrier},
    task::{self, Poll},
    thread,
    time::Duration,
};

use futures::{FutureExt, future::try_join_all};
use redlock_core::{Capability, Fence, LockNode, Operation, Request, Ttl, Vote};
use tokio::runtime::Handle;

use super::{
    context::{Context, RESPONSE_TIMEOUT, RuleResult, ensure, millis, resource, token},
    fencing::fence_ahead_of_clock,
};
use crate::NodeExt;

pub(super) async fn racing_holders_never_overlap(context: &Context<'_>) -> RuleResult {
    let mut nodes = Vec::new();
    for _ in 0..4 {
        nodes.push(context.subject.open().await);
    }
    let mut fences = vec![None];
    if context.node.info().supports(Capability::Fencing) {
        fences.push(Some(fence_ahead_of_clock(context).await?));
    }
    let run = |ttl, rounds| {
        let with_fence = |fence: &_| run_rounds(context, &nodes, ttl, *fence, rounds);
        try_join_all(fences.iter().map(with_fence))
    };
    let start = context.now();
    run(millis(100), 13).await?;
    // These rounds take about a second unless the backend is slow or rounds TTLs up to whole
    // seconds. In that case, the short TTL elapses before a second holder could appear, so repeat
    // the check with a longer one.
    if context.now().duration_since(start) > Duration::from_millis(2_500) {
        run(millis(3_000), 4).await?;
    }
    Ok(())
}

/// In each round, all nodes but the last holder race for the lock. Every third holder crashes.
///
/// A client counts as the holder from when it receives its response until, at the latest, one TTL
/// after it sent the request. Delays can therefore hide an overlap but never cause a false
/// positive.
async fn run_rounds(
    context: &Context<'_>,
    nodes: &[Arc<dyn LockNode>],
    ttl: Ttl,
    mut fence: Option<Fence>,
    rounds: u32,
) -> RuleResult {
    let name = resource(format!(
        "{} ms, fenced: {}",
        ttl.as_millis(),
        fence.is_some()
    ));
    // Allow for some drift between the server's clock and the subject's.
    let validity = ttl.get() * 9 / 10;
    let mut held_until = context.now();
    let mut last_holder = None;
    let mut last_counter = None;
    for round in 1..=rounds {
        let token_for = |index: usize| token(format!("round {round}, node {index}"));
        let racers = (0..nodes.len()).filter(|index| Some(*index) != last_holder);
        let acquire = Operation::Acquire { ttl, fence };
        let requests: Vec<_> = racers
            .map(|index| (index, Request::new(&name, token_for(index), acquire)))
            .collect();

        let start = context.now();
        let (sent, winners) = loop {
            let sent = context.now();
            let winners = race(nodes, &requests).await?;
            if !winners.is_empty() {
                break (sent, winners);
            }
            let waited = sent.duration_since(start);
            ensure!(
                waited < ttl.get() + RESPONSE_TIMEOUT,
                "the lock {name:?} was still refused after {waited:?}."
            );
            context.sleep(waited.max(ttl.get()) / 10).await;
        };

        for &(index, counter) in &winners {
            let remaining = held_until.duration_since(context.now());
            ensure!(
                remaining.is_zero(),
                "the lock {name:?} was granted while another holder had {remaining:?} left."
            );
            ensure!(
                fence.is_none() || counter > last_counter,
                "the counter went from {last_counter:?} to {counter:?} for the next holder."
            );
            held_until = sent.saturating_add(validity);
            last_holder = Some(index);
            last_counter = counter;
        }
        // Stop sending a lower bound, so that the server has to remember the counter itself.
        fence = fence.and(Some(Fence::default()));

        let crashes = round % 3 == 0;
        if !crashes {
            context.sleep(ttl.get() / 3).await;
            for (index, _) in winners {
                nodes[index].release(&name, &token_for(index)).await?;
            }
            held_until = context.now();
        }
    }
    Ok(())
}

/// Sends each request via the node at its index. Returns the index and counter of each grant,
/// sorted by counter.
async fn race(
    nodes: &[Arc<dyn LockNode>],
    requests: &[(usize, Request)],
) -> RuleResult<Vec<(usize, Option<Fence>)>> {
    let calls = requests.iter().map(|(index, request)| {
        let call = async move { (*index, nodes[*index].call(request).await) };
        call.boxed()
    });
    let mut winners = Vec::new();
    for (index, reply) in join_on_threads(calls.collect()).await {
        if let Vote::Granted { counter, .. } = reply?.vote {
            winners.push((index, counter));
        }
    }
    winners.sort_by_key(|(_, counter)| *counter);
    Ok(winners)
}

/// Polls each future on its own thread, so that even calls that never yield overlap. Returns the
/// results in any order.
///
/// The threads last for one poll, during which the caller blocks. A paused clock would jump ahead
/// if they ran while the runtime is idle.
async fn join_on_threads<F>(mut futures: Vec<F>) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + Unpin,
{
    let mut results = Vec::new();
    poll_fn(|context| {
        let runtime = Handle::try_current().ok();
        let start = Barrier::new(futures.len());
        let waker = context.waker();
        let poll = |mut future: F| {
            let _guard = runtime.as_ref().map(Handle::enter);
            start.wait();
            let state = future.poll_unpin(&mut task::Context::from_waker(waker));
            (future, state)
        };
        thread::scope(|scope| {
            let threads: Vec<_> = futures
                .drain(..)
                .map(|future| scope.spawn(|| poll(future)))
                .collect();
            for thread in threads {
                match thread.join() {
                    Ok((_, Poll::Ready(result))) => results.push(result),
                    Ok((future, Poll::Pending)) => futures.push(future),
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
        });
        if futures.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    results
}
