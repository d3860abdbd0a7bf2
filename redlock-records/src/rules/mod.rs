//! The locking rules, free of I/O. Given a request and the store's time, they produce a reply and
//! each resource's new [`State`].
//!
//! The rules are specified in the documentation for [`Operation`] and
//! [`LockNode`](redlock_core::LockNode#queues).

mod clock;
mod queue;
mod state;

use std::{slice, time::Duration};

use redlock_core::{FailureKind, Fence, Operation, Reply, Request, Token, Ttl, Vote};

pub use self::{
    clock::Clock,
    queue::Queue,
    state::{Expiring, Lock, State},
};
use crate::time::StoreTime;

/// The reason a request failed without producing a vote. The state is left unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The kind of node error to report.
    pub kind: FailureKind,
    /// A description of the cause.
    pub reason: &'static str,
}

/// Applies a request to its resources' states, which must be [up to date](State::expire).
///
/// # Errors
///
/// Returns a [`Rejection`] if the request can't be executed.
pub fn execute(states: &mut [State], request: &Request, clock: Clock) -> Result<Reply, Rejection> {
    let token = &request.token;
    Ok(match (request.operation, states) {
        (Operation::Acquire { ttl, fence: None }, states) => acquire(states, request, ttl, clock),
        (
            Operation::Acquire {
                ttl,
                fence: Some(fence),
            },
            [state],
        ) => acquire_fenced(state, request, ttl, fence, clock)?,
        (Operation::RaiseFence(fence), [state]) => raise_fence(state, token, fence, clock).into(),
        (Operation::Extend { ttl }, states) => extend(states, token, ttl, clock).into(),
        (Operation::Release { notify: false }, states) => release(states, token, clock).into(),
        (Operation::Release { notify: true }, states) => {
            release_and_hand_off(states, request, clock).into()
        }
        _ => return Err(UNSUPPORTED),
    })
}

/// Acquires all of the resources or none of them. Any that the token already holds keep their
/// expiry.
fn acquire(states: &mut [State], request: &Request, ttl: Ttl, clock: Clock) -> Reply {
    let refusal = |state: &State| state.refusal(&request.token, request.ticket, clock);
    let Some(vote) = states.iter().find_map(refusal) else {
        for state in states.iter_mut().filter(|state| state.lock.hold.is_none()) {
            let hold = Expiring::new(request.token.clone(), clock.expiry(ttl));
            state.grant(hold, request.ticket, clock.now);
        }
        return Vote::granted().into();
    };
    if let Some(ticket) = request.ticket {
        let mut refusing: Vec<_> = states
            .iter_mut()
            .filter(|state| refusal(state).is_some())
            .collect();
        // A ticket that is already queued for one of these resources doesn't join other queues.
        if let Some(index) = refusing
            .iter()
            .position(|state| state.queue.contains(ticket))
        {
            refusing = vec![refusing.swap_remove(index)];
        }
        for state in refusing {
            state.join(ticket, clock.now);
        }
    }
    let numbers = || states.iter().flat_map(State::ticket_numbers);
    let mut reply = Reply::from(vote);
    let mut holders = states.iter().filter_map(State::holder);
    reply.holder = holders.find(|holder| **holder != request.token).cloned();
    reply.first_ticket = numbers().min();
    reply.last_ticket = numbers().max();
    reply
}

/// Like [`acquire`], but also increments the fencing counter if it takes the resource.
///
/// The counter tracks the clock, since the stored value may be missing, or stale after a failover.
fn acquire_fenced(
    state: &mut State,
    request: &Request,
    ttl: Ttl,
    fence: Fence,
    clock: Clock,
) -> Result<Reply, Rejection> {
    if state.is_free_for(request.ticket) {
        let last =
            raised_counter(state.lock.counter, fence, DAY, clock.now).max(counter_at(clock.now));
        if last == Fence::MAX {
            return Err(COUNTER_EXHAUSTED);
        }
        state.lock.counter = Some(Fence::new(last.get() + 1));
    }
    let mut reply = acquire(slice::from_mut(state), request, ttl, clock);
    if let Some(counter) = state.lock.counter {
        reply.vote = reply.vote.with_fence(counter);
    }
    Ok(reply)
}

fn raise_fence(state: &mut State, token: &Token, fence: Fence, clock: Clock) -> Vote {
    if let Some(refusal) = refusal_unless_held(slice::from_ref(state), token, clock) {
        return refusal;
    }
    let counter = raised_counter(state.lock.counter, fence, 3 * DAY, clock.now);
    state.lock.counter = Some(counter);
    Vote::granted().with_fence(counter)
}

/// Extends all of the resources or none of them. A hold is never shortened.
fn extend(states: &mut [State], token: &Token, ttl: Ttl, clock: Clock) -> Vote {
    if let Some(refusal) = refusal_unless_held(states, token, clock) {
        return refusal;
    }
    for hold in states
        .iter_mut()
        .filter_map(|state| state.lock.hold.as_mut())
    {
        hold.until = hold.until.max(clock.expiry(ttl));
    }
    Vote::granted()
}

/// Frees the resources that this token holds. Granted if it held all of them.
fn release(states: &mut [State], token: &Token, clock: Clock) -> Vote {
    let refusal = refusal_unless_held(states, token, clock);
    for state in states {
        state.lock.hold.take_if(|hold| hold.value == *token);
    }
    refusal.unwrap_or(Vote::granted())
}

/// Like [`release`], but also enqueues the request's ticket and reserves each freed resource for
/// the first ticket in its queue.
fn release_and_hand_off(states: &mut [State], request: &Request, clock: Clock) -> Vote {
    let refusal = refusal_unless_held(states, &request.token, clock);
    for state in states {
        if let Some(ticket) = request.ticket {
            state.join(ticket, clock.now);
        }
        if state
            .lock
            .hold
            .take_if(|hold| hold.value == request.token)
            .is_some()
        {
            state.reserve_for_next(clock.now);
        }
    }
    refusal.unwrap_or(Vote::granted())
}

/// Returns a refusal unless the token holds every resource, identifying the other holder if any.
fn refusal_unless_held(states: &[State], token: &Token, clock: Clock) -> Option<Vote> {
    let held_by_another = states
        .iter()
        .find_map(|state| state.refusal(token, None, clock));
    let is_missing = states.iter().any(|state| state.lock.hold.is_none());
    held_by_another.or(is_missing.then_some(Vote::not_held()))
}

/// Returns the larger of `counter` and `fence`, ignoring a `fence` that is more than `limit` ahead
/// of the clock.
fn raised_counter(counter: Option<Fence>, fence: Fence, limit: Duration, now: StoreTime) -> Fence {
    let counter = counter.unwrap_or(counter_at(now));
    let is_plausible = fence <= counter_at(now.saturating_add(limit));
    if is_plausible {
        counter.max(fence)
    } else {
        counter
    }
}

/// Converts a time to a counter value. Both are in microseconds.
fn counter_at(time: StoreTime) -> Fence {
    Fence::new(time.as_micros().unsigned_abs())
}

const UNSUPPORTED: Rejection = Rejection {
    kind: FailureKind::Unsupported,
    reason: "unknown operation, or fencing requested for multiple resources",
};

const COUNTER_EXHAUSTED: Rejection = Rejection {
    kind: FailureKind::Rejected,
    reason: "the fencing counter is exhausted",
};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests;
