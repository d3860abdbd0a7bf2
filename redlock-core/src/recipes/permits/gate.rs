//! The gate: the lock that a process holds while it waits for permits.
//!
//! It decides only the order, and never which client holds a permit. So its TTL can be short, and a
//! process that dies while it waits delays others for only that long.

use std::{slice, sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all, select_biased};

use super::{
    Demand,
    callers::{Callers, Request},
    part_of, read_keys,
};
use crate::{
    acquire::{LockSpec, Waiter},
    held::{Guard, LockSettings, Settings},
    outcome::Error,
    rules::Renewal,
    types::{ConfigError, KeyState, Owner},
};

/// The gate while this process holds it. Dropping it lets the next process in.
pub(super) struct Gate {
    guard: Guard,
    ttl: Duration,
    /// The first request when the gate was acquired.
    pub(super) first: Arc<Request>,
    /// The number of callers that had arrived when the process began to wait for the gate.
    arrivals: u64,
}

impl Gate {
    /// Whether no process holds the gate or waits for it. False if too few nodes answer.
    pub(super) async fn is_free(callers: &Callers, request: &Request) -> bool {
        let Some(keys) = read_keys(&part_of(&request.call, &request.names.gate)).await else {
            return false;
        };
        let is_free = keys.iter().all(|key| *key == KeyState::Free);
        if !is_free {
            callers.set_blocked();
        }
        is_free
    }

    /// Waits for the gate. The callers learn of each failure, and give up by their retry policies.
    pub(super) async fn acquire(callers: &Callers) -> Result<Self, Error> {
        let mut first = callers.first().await;
        let arrivals = callers.arrivals();
        let nodes = Arc::clone(first.call.nodes());
        let mut slowest_answer = nodes.fixed_timeout.unwrap_or(nodes.rtt.round_trip() * 8);
        let mut waiter = call_for(&first, slowest_answer)?.first_in_process().await?;
        loop {
            let error = match waiter.attempt().await {
                Ok(guard) => {
                    let ttl = waiter.call().spec.settings.ttl.get();
                    return Ok(Self {
                        guard,
                        ttl,
                        first,
                        arrivals,
                    });
                }
                Err(error) => error,
            };
            callers.failed(&error, |_| true);
            waiter.pause(&error).await;
            first = callers.first().await;
            // The first attempt may have failed because the round trip had not been measured yet.
            slowest_answer = nodes.node_timeout(first.call.spec.settings.ttl);
            waiter.work_for(&call_for(&first, slowest_answer)?);
        }
    }

    /// Keeps the gate while a caller needs it that was there when the process began to wait, and
    /// for a moment longer. So later callers can use the turn, but cannot keep others waiting.
    pub(super) async fn keep(&mut self, callers: &Callers) {
        let call = &self.first.call;
        let turn_ends = async {
            callers.moved_past(self.arrivals).await;
            call.sleep(TIME_FOR_LATER_CALLERS).await;
        };
        select_biased! {
            () = turn_ends.fuse() => {}
            () = extend_until_lost(call, slice::from_mut(&mut self.guard), self.ttl).fuse() => {}
        }
    }

    pub(super) async fn release(self) {
        self.guard.release().await;
    }
}

/// Whether this is the key of a gate that a writer holds.
pub(super) fn is_closed(key: &KeyState) -> bool {
    matches!(key, KeyState::Held { token, .. } if token.owner() == Some(CLOSED))
}

/// Extends locks that are held during a wait, until one is lost. The renewal task must not do this:
/// a future that is no longer polled would then block others forever.
pub(super) async fn extend_until_lost(call: &Waiter, guards: &mut [Guard], ttl: Duration) {
    loop {
        let due = guards
            .iter_mut()
            .filter(|guard| guard.remaining() < ttl * 3 / 4);
        let results = join_all(due.map(|guard| guard.extend(ttl))).await;
        if results
            .iter()
            .any(|result| matches!(result, Err(Error::Lost { .. })))
        {
            return;
        }
        call.sleep(ttl / 8).await;
    }
}

/// A call for the gate, as a part of this request.
fn call_for(request: &Request, slowest_answer: Duration) -> Result<Waiter, ConfigError> {
    let call = &request.call;
    let ttl = TTL.max(slowest_answer.saturating_mul(4));
    // The client's grace and drift are for safety, and would only lengthen the life of the key.
    let client = Settings {
        node_timeout: call.nodes().fixed_timeout,
        ..Settings::default()
    };
    let settings = client.check(LockSettings {
        ttl: ttl.min(call.spec.settings.ttl.get()),
        renewal: Renewal::off(),
        queues: request.gate_has_queue,
        ..LockSettings::default()
    });
    let owner = match request.demand {
        Demand::All => Some(Owner::new(CLOSED)?),
        Demand::Any(_) => call.spec.owner.clone(),
    };
    Ok(call.with_spec(LockSpec {
        resources: (&request.names.gate).into(),
        // With less drift than the default, the client can have a TTL that fails this check.
        settings: settings.unwrap_or(call.spec.settings),
        owner,
        ..call.spec.clone()
    }))
}

/// The TTL of the gate, unless the nodes are distant or the permits have a shorter one.
const TTL: Duration = Duration::from_millis(1500);

/// Under overload, the earlier callers have timed out before the turn begins.
const TIME_FOR_LATER_CALLERS: Duration = Duration::from_millis(200);

/// The owner label of a gate that a writer holds.
const CLOSED: &str = "redlocks-writer";
