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
        let first = callers.until_any().await;
        if let Err(FailedRequest(request, error)) = serve_next(&callers, &first).await {
            callers.failed(&error, |other| other.can_use_guards_of(&request));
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
    callers.blocked();
    let result = select_biased! {
        result = serve_batch(callers, &gate.first).fuse() => result,
        () = gate.keep(callers).fuse() => Ok(()),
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
    let count = first.names.permits.len();
    let acquisition = first.acquisition.next_step();
    let unused = || {
        let permits = first.names.shuffled(&acquisition);
        permits.filter_map(|permit| permit.try_first_in_process())
    };
    let grant = |request: &Request, guard| callers.grant(request, vec![guard]);
    if gate == GateState::Free {
        // Guessing saves a read when most permits are free, but only preserves ordering among
        // callers whose guards are interchangeable.
        let alike = next_while(callers, count, |next| next.can_use_guards_of(first));
        let mut guesses = Watch::assuming_free(callers, unused().take(alike.len()));
        guesses.acquire(alike, grant).await?;
    }
    if gate == GateState::Unknown || !callers.next_is_before(cutoff) {
        return Ok(());
    }
    callers.blocked();
    let left_to_others = match gate {
        GateState::Free => 0,
        GateState::Busy if count > 1 => 1,
        _ => return Ok(()),
    };
    let mut watch = Watch::read_once(callers, unused()).await;
    let most = watch.free_count().saturating_sub(left_to_others);
    watch.acquire(singles(callers, first, most), grant).await
}

/// Serves one batch while this process holds the gate. The batch size is the number of permits
/// requested when the batch starts, capped at the total number of permits.
async fn serve_batch(callers: &Arc<Callers>, first: &Request) -> Result<(), FailedRequest> {
    let count = first.names.permits.len();
    let wanted: usize = callers.next(count).iter().map(|next| next.size()).sum();
    let mut left = wanted.min(count);
    let mut watch = Watch::all(callers, first);
    while let Some(next) = callers.next(1).pop()
        && next.fits_batch_of(first)
        && next.size() <= left
    {
        if next.demand == Demand::Any(1) {
            select_biased! {
                () = watch.any_free().fuse() => {}
                () = callers.until_next_differs(&next).fuse() => continue,
            }
            let requests = singles(callers, first, left);
            let grant = |request: &Request, guard| {
                left -= 1;
                callers.grant(request, vec![guard]);
            };
            watch.acquire(requests, grant).await?;
        } else {
            select_biased! {
                guards = acquire_several(callers, &next, &mut watch).fuse() => {
                    left -= next.size();
                    callers.grant(&next, guards?);
                }
                // Cancelling an attempt drops its permit from the watch, so rebuild it.
                () = callers.until_next_differs(&next).fuse() => watch = Watch::all(callers, first),
            }
        }
    }
    Ok(())
}

async fn acquire_several(
    callers: &Callers,
    request: &Arc<Request>,
    watch: &mut Watch,
) -> Result<Vec<Guard>, FailedRequest> {
    match request.demand {
        Demand::Any(wanted) => collect(request, wanted, watch).await,
        Demand::All => Ok(vec![acquire_as_one(callers, request).await?]),
    }
}

/// Acquires permits as they become free, extending them until there are enough.
async fn collect(
    request: &Arc<Request>,
    wanted: usize,
    watch: &mut Watch,
) -> Result<Vec<Guard>, FailedRequest> {
    let mut guards = Vec::new();
    while guards.len() < wanted {
        select_biased! {
            () = watch.any_free().fuse() => {}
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
async fn acquire_as_one(callers: &Callers, request: &Arc<Request>) -> Result<Guard, FailedRequest> {
    let failure = |error| FailedRequest(Arc::clone(request), error);
    let acquisition = request.acquisition.next_step();
    let mut waiter = acquisition.first_in_process().await.map_err(failure)?;
    loop {
        match waiter.attempt().await {
            Ok(guard) => return Ok(guard),
            Err(refusal) if refusal.is_contended() => {
                callers.failed(&refusal, |_| true);
                waiter.pause(&refusal).await;
            }
            Err(error) => return Err(failure(error)),
        }
    }
}

/// Returns the leading run of single-permit requests that agree with `first` on the permit count.
fn singles(callers: &Callers, first: &Request, limit: usize) -> Vec<Arc<Request>> {
    next_while(callers, limit, |next| {
        next.demand == Demand::Any(1) && next.agrees_on_permit_count(first)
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
