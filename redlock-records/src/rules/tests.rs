//! Verifies exact fencing counter values, and which requests modify the state, by applying the
//! rules directly to a `State`.
//!
//! The conformance suite and the simulator cover the remaining behavior through the testkit's
//! nodes.

use redlock_core::{NodeResponse, Refusal, Resource, Ticket};

use super::*;

/// A Unix timestamp in 2001, in microseconds.
const START: u64 = 1_000_000_000_000_000;
const SECOND: u64 = 1_000_000;
const DAY_MICROS: u64 = 24 * 3600 * SECOND;

/// Executes a request for `token`, `now` microseconds after [`START`].
fn send(
    state: &mut State,
    token: &str,
    operation: Operation,
    ticket: Option<u64>,
    now: u64,
) -> Result<Vote, Rejection> {
    let now = StoreTime::from_micros((START + now).cast_signed());
    let token = Token::from_bytes(token).unwrap();
    let mut request = Request::new(Resource::new("r").unwrap(), token, operation);
    request.ticket = ticket.map(|number| Ticket::after(number - 1, 0, Duration::from_secs(1)));
    state.expire(now);
    execute(slice::from_mut(state), &request, Clock::exact(now)).map(|reply| reply.vote)
}

fn acquire_for(seconds: u64, fence: Option<u64>) -> Operation {
    let ttl = Ttl::new(Duration::from_secs(seconds)).unwrap();
    let fence = fence.map(Fence::new);
    Operation::Acquire { ttl, fence }
}

/// Tries to acquire the lock with a one-second TTL, and returns the vote's fencing counter.
fn counter(state: &mut State, token: &str, fence: u64, now: u64) -> Option<u64> {
    let vote = send(state, token, acquire_for(1, Some(fence)), None, now).unwrap();
    NodeResponse::Vote(vote).fence().map(Fence::get)
}

fn assert_releases(state: &mut State, token: &str, now: u64) {
    let vote = send(state, token, Operation::Release { notify: true }, None, now);
    assert_eq!(vote, Ok(Vote::granted()));
}

fn raise(state: &mut State, token: &str, fence: u64, now: u64) -> Vote {
    let operation = Operation::RaiseFence(Fence::new(fence));
    send(state, token, operation, None, now).unwrap()
}

fn granted_with(counter: u64) -> Vote {
    Vote::granted().with_fence(Fence::new(counter))
}

fn queued_tickets(state: &State) -> Vec<u64> {
    state
        .queue
        .tickets()
        .iter()
        .copied()
        .map(Ticket::number)
        .collect()
}

#[test]
fn fencing_counter_catches_up_with_clock_for_each_new_holder() {
    let state = &mut State::default();
    assert_eq!(counter(state, "a", 0, 5), Some(START + 6));
    assert_eq!(counter(state, "a", 0, 7), Some(START + 6), "same holder");
    assert_eq!(
        counter(state, "b", 0, 8),
        Some(START + 6),
        "a refusal should also report the counter"
    );
    assert_releases(state, "a", 9);
    assert_eq!(counter(state, "b", 0, 10), Some(START + 11));
    let expired = 2 * SECOND;
    assert_eq!(counter(state, "c", 0, expired), Some(START + expired + 1));
}

#[test]
fn larger_fence_raises_counter_unless_over_a_day_ahead() {
    let state = &mut State::default();
    for (fence, expected) in [
        (100, 101),
        (50, 102),
        (DAY_MICROS + 1, 103),
        (DAY_MICROS, DAY_MICROS + 1),
    ] {
        assert_eq!(
            counter(state, "a", START + fence, 0),
            Some(START + expected)
        );
        assert_releases(state, "a", 0);
    }
}

#[test]
fn raise_fence_requires_the_lock_and_never_lowers_counter() {
    let state = &mut State::default();
    counter(state, "a", 0, 0);
    assert_eq!(raise(state, "a", START + 7, 0), granted_with(START + 7));
    assert_eq!(raise(state, "a", START + 3, 0), granted_with(START + 7));
    let non_holder_vote = raise(state, "b", START + 9, 0);
    assert!(matches!(
        non_holder_vote,
        Vote::Refused(Refusal::HeldByAnother { .. })
    ));
    assert_eq!(raise(state, "a", 0, 0), granted_with(START + 7));
    assert_releases(state, "a", 0);
    assert_eq!(raise(state, "a", START + 9, 0), Vote::not_held());
}

#[test]
fn raise_fence_restarts_lost_counter_from_clock() {
    let state = &mut State::default();
    counter(state, "a", 0, 0);
    state.lock.counter = None;
    assert_eq!(counter(state, "a", 0, 1), None);
    assert_eq!(raise(state, "a", 9, 2), granted_with(START + 2));
}

#[test]
fn exhausted_fencing_counter_rejects_acquire() {
    let mut state = State::default();
    state.lock.counter = Some(Fence::MAX);
    let before = state.clone();
    let vote = send(&mut state, "a", acquire_for(1, Some(0)), None, 0);
    assert_eq!(vote, Err(COUNTER_EXHAUSTED));
    assert_eq!(state, before);
}

#[test]
fn polling_changes_only_the_queue_and_only_every_few_seconds() {
    let state = &mut State::default();
    counter(state, "holder", 0, 0);
    let ttl = Ttl::new(Duration::from_secs(60)).unwrap();
    send(state, "holder", Operation::Extend { ttl }, None, 0).unwrap();
    let mut changes = Vec::new();
    for second in 0..20 {
        let before = state.clone();
        let poll = acquire_for(1, Some(START + 100));
        send(state, "waiter", poll, Some(1), second * SECOND).unwrap();
        assert_eq!(state.lock, before.lock);
        if state.queue != before.queue {
            changes.push(second);
        }
    }
    assert_eq!(changes, [0, 6, 12, 18]);
}

#[test]
fn queue_expires_fifteen_seconds_after_last_waiter_joins() {
    let state = &mut State::default();
    let acquire = acquire_for(60, None);
    send(state, "holder", acquire, None, 0).unwrap();
    send(state, "first", acquire, Some(1), 0).unwrap();
    send(state, "second", acquire, Some(2), 4 * SECOND).unwrap();
    send(state, "other", acquire, None, 19 * SECOND).unwrap();
    assert_eq!(queued_tickets(state), [1, 2]);
    send(state, "other", acquire, None, 19 * SECOND + 1).unwrap();
    assert_eq!(state.queue, Queue::default());
}

/// A leftover ticket would later reserve the lock for a waiter that has already been served.
#[test]
fn queue_contains_neither_reserved_nor_granted_ticket() {
    let state = &mut State::default();
    let acquire = acquire_for(60, None);
    send(state, "holder", acquire, None, 0).unwrap();
    send(state, "second", acquire, Some(2), 0).unwrap();
    assert_releases(state, "holder", 0);

    // Both waiters send their tickets with a release, while the lock is reserved for the second.
    let release = Operation::Release { notify: true };
    send(state, "first", release, Some(1), 0).unwrap();
    send(state, "second", release, Some(2), 0).unwrap();
    assert_eq!(queued_tickets(state), [1]);

    let vote = send(state, "first", acquire, Some(1), 0);
    assert_eq!(vote, Ok(Vote::granted()));
    assert_eq!(queued_tickets(state), [2]);
}

#[test]
fn full_queue_ignores_new_ticket() {
    let state = &mut State::default();
    let acquire = acquire_for(60, None);
    send(state, "holder", acquire, None, 0).unwrap();
    for ticket in 1..=1024 {
        send(state, "waiter", acquire, Some(ticket), 0).unwrap();
    }
    let before = state.clone();
    send(state, "waiter", acquire, Some(1025), SECOND).unwrap();
    assert_eq!(*state, before);
}
