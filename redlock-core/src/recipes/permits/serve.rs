//! Acquires permits for local callers, in order and in concurrent batches.

use std::{convert::Infallible, sync::Arc};

use futures::{FutureExt, select_biased};

use super::{
    Demand,
    callers::{Callers, Cutoff},
    gate::{Gate, GateState, extend_until_lost},
    request::Request,
    watch::{FailedRequest, Watch},
};
use crate::held::Guard;

/// Serves callers until the future is dropped.
pub(super) async fn serve_callers(callers: Arc<Callers>) -> Infallible {
    loop {
        let first = callers.wait_for_request().await;
        if let Err(FailedRequest(request, error)) = serve_next(&callers, &first).await {
            callers.record_failure(&error, |other| other.is_interchangeable_with(&request));
            first.acquisition.nodes().timer(callers.retry_at()).await;
        }
    }
}

/// Serves the callers that are currently waiting. If they can't all get a permit immediately, this
/// acquires the gate and serves a batch.
async fn serve_next(callers: &Arc<Callers>, first: &Arc<Request>) -> Result<(), FailedRequest> {
    let failure = |error| FailedRequest(Arc::clone(first), error);
    if !first.closes_gate() {
        let gate = GateState::read(&first.acquisition, &first.names.gate).await;
        let gate = gate.map_err(failure)?;
        let cutoff = callers.cutoff();
        take_free_permits(callers, first, gate, cutoff).await?;
        if !callers.next_is_before(cutoff) {
            return Ok(());
        }
    }
    let gate = Gate::acquire(callers).await.map_err(failure)?;
    callers.record_blocked();
    let result = select_biased! {
        result = serve_batch(callers, &gate.first).fuse() => result,
        () = gate.hold(callers).fuse() => Ok(()),
    };
    gate.release().await;
    result
}

/// Serves as many single-permit callers as possible without waiting.
async fn take_free_permits(
    callers: &Arc<Callers>,
    first: &Request,
    gate: GateState,
    cutoff: Cutoff,
) -> Result<(), FailedRequest> {
    let count = first.names.count;
    let acquisition = first.acquisition.next_step();
    let unused = || {
        let permits = first.names.shuffled(&acquisition);
        permits.filter_map(|permit| permit.try_acquire_local())
    };
    let grant = |request: &Request, guard| callers.grant(request, vec![guard]);
    if gate == GateState::Free {
        // Guessing saves a read when most permits are free, but only preserves ordering among
        // callers whose guards are interchangeable.
        let compatible = next_while(callers, count, |next| next.is_interchangeable_with(first));
        let mut guesses = Watch::assume_free(callers, unused().take(compatible.len()));
        guesses.acquire(compatible, grant).await?;
    }
    if gate == GateState::Unknown || !callers.next_is_before(cutoff) {
        return Ok(());
    }
    callers.record_blocked();
    let reserved = match gate {
        GateState::Free => 0,
        GateState::Busy if count > 1 => 1,
        _ => return Ok(()),
    };
    let mut watch = Watch::read_once(callers, &acquisition, unused()).await;
    let limit = watch.free_count().saturating_sub(reserved);
    watch
        .acquire(single_permit_requests(callers, first, limit), grant)
        .await
}

/// Serves one batch while this process holds the gate. The batch size is the number of permits
/// requested when the batch starts, capped at the total number of permits.
async fn serve_batch(callers: &Arc<Callers>, first: &Request) -> Result<(), FailedRequest> {
    let count = first.names.count;
    let wanted: usize = callers.next(count).iter().map(|next| next.size()).sum();
    let mut remaining = wanted.min(count);
    let mut watch = Watch::all(callers, first);
    while let Some(next) = callers.next(1).pop()
        && next.can_join_batch(first)
        && next.size() <= remaining
    {
        if next.demand == Demand::Any(1) {
            select_biased! {
                () = watch.wait_for_free().fuse() => {}
                () = callers.wait_until_next_differs(&next).fuse() => continue,
            }
            let requests = single_permit_requests(callers, first, remaining);
            let grant = |request: &Request, guard| {
                remaining -= 1;
                callers.grant(request, vec![guard]);
            };
            watch.acquire(requests, grant).await?;
        } else {
            select_biased! {
                guards = acquire_multiple(callers, &next, &mut watch).fuse() => {
                    remaining -= next.size();
                    callers.grant(&next, guards?);
                }
                // Cancelling an attempt drops its permit from the watch, so rebuild it.
                () = callers.wait_until_next_differs(&next).fuse() => watch = Watch::all(callers, first),
            }
        }
    }
    Ok(())
}

async fn acquire_multiple(
    callers: &Callers,
    request: &Arc<Request>,
    watch: &mut Watch,
) -> Result<Vec<Guard>, FailedRequest> {
    match request.demand {
        Demand::Any(wanted) => collect_permits(request, wanted, watch).await,
        Demand::All => Ok(vec![acquire_all(callers, request).await?]),
    }
}

/// Acquires permits as they become free, extending them until there are enough.
async fn collect_permits(
    request: &Arc<Request>,
    wanted: usize,
    watch: &mut Watch,
) -> Result<Vec<Guard>, FailedRequest> {
    let mut guards = Vec::new();
    while guards.len() < wanted {
        select_biased! {
            () = watch.wait_for_free().fuse() => {}
            () = extend_until_lost(&request.acquisition, &guards).fuse() => {}
        }
        let requests = vec![Arc::clone(request); wanted - guards.len()];
        watch
            .acquire(requests, |_, guard| guards.push(guard))
            .await?;
        // Start over if a permit was lost during the wait. Replacing only that one could go on
        // forever, if the permits reach their maximum hold time one after the other.
        if !guards.iter().all(Guard::is_valid) {
            guards.clear();
        }
    }
    Ok(guards)
}

/// Waits until all permits are free, and acquires them as one lock.
async fn acquire_all(callers: &Callers, request: &Arc<Request>) -> Result<Guard, FailedRequest> {
    let failure = |error| FailedRequest(Arc::clone(request), error);
    let acquisition = request.acquisition.next_step();
    let mut waiter = acquisition.acquire_local().await.map_err(failure)?;
    loop {
        match waiter.attempt().await {
            Ok(guard) => return Ok(guard),
            Err(refusal) if refusal.is_contended() => {
                callers.record_failure(&refusal, |_| true);
                waiter.wait_after_refusal(&refusal).await;
            }
            Err(error) => return Err(failure(error)),
        }
    }
}

/// Returns the leading run of single-permit requests that agree with `first` on the permit count.
fn single_permit_requests(callers: &Callers, first: &Request, limit: usize) -> Vec<Arc<Request>> {
    next_while(callers, limit, |next| {
        next.demand == Demand::Any(1) && next.has_same_permit_count(first)
    })
}

fn next_while(
    callers: &Callers,
    limit: usize,
    condition: impl Fn(&Request) -> bool,
) -> Vec<Arc<Request>> {
    let next = callers.next(limit).into_iter();
    next.take_while(|next| condition(next)).collect()
}
