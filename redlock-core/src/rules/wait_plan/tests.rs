//! Verifies when a waiter schedules its next attempt, using scripted responses and notifications.

use super::*;
use crate::rules::fixtures::{FAILED, GRANTED, HELD_BY_ANOTHER, MS, at, responses};

/// Holders that notify waiters when they release the lock.
const A: Fingerprint = Fingerprint::new(1);
const B: Fingerprint = Fingerprint::new(3);
/// A holder that does not notify waiters.
const OTHER_LIBRARY: Fingerprint = Fingerprint::new(2);

/// Returns the response from a node where `holder` has the key.
fn held_by(holder: Fingerprint, remaining: u32) -> NodeResponse {
    NodeResponse::Vote(Vote::held_by(holder, Some(MS * remaining)))
}

/// Returns the context for a subscribed waiter with no jitter.
fn context() -> WaitContext {
    WaitContext {
        now: at(0),
        attempted_at: at(0).saturating_add(Notification::THROTTLE_INTERVAL),
        last_notified_at: at(0),
        poll_at: at(400),
        subscribed: true,
        ticket: Some(ticket(5)),
        split_votes: 0,
        round_trip: MS,
        random: 0,
    }
}

fn plan(per_node: &[NodeResponse], context: WaitContext) -> WaitPlan {
    WaitPlan::new(&responses(per_node), context)
}

fn ticket(number: u64) -> Ticket {
    Ticket::after(number - 1, 0, 100 * MS)
}

fn reserved_for(number: u64) -> Notification {
    Notification {
        next: Some(ticket(number)),
    }
}

#[test]
fn responses_identify_what_blocked_attempt() {
    const PENDING: NodeResponse = NodeResponse::Pending;
    let a = held_by(A, 9);
    let b = held_by(B, 9);
    for (per_node, expected) in [
        (&[a, a, GRANTED][..], BlockedBy::Holder(A)),
        (&[a, a, PENDING], BlockedBy::Holder(A)),
        (&[a, a, held_by(A, 1), GRANTED], BlockedBy::Holder(A)),
        (&[a, b, GRANTED], BlockedBy::SplitVote),
        (&[a, b, PENDING], BlockedBy::SplitVote),
        (&[a, a, GRANTED, GRANTED], BlockedBy::SplitVote),
        (&[a, FAILED, GRANTED], BlockedBy::SplitVote),
        (&[a, HELD_BY_ANOTHER, GRANTED], BlockedBy::UnknownHolder),
        (&[a, FAILED, FAILED], BlockedBy::Outage),
        (&[FAILED], BlockedBy::Outage),
    ] {
        assert_eq!(
            BlockedBy::from_responses(&responses(per_node)),
            expected,
            "{per_node:?}"
        );
    }
}

#[test]
fn pending_response_can_reveal_holder() {
    const PENDING: NodeResponse = NodeResponse::Pending;
    let a = held_by(A, 900);
    let b = held_by(B, 900);
    for (per_node, expected) in [
        (&[a, PENDING][..], true),
        (&[a, a, PENDING, GRANTED], true),
        (&[a, b, PENDING], true),
        (&[a, b, PENDING, GRANTED], false),
        (&[a, a, PENDING], false),
        (&[GRANTED, PENDING], false),
        (&[a, a], false),
        (&[a, b], false),
        (&[a, GRANTED], false),
    ] {
        assert_eq!(
            BlockedBy::pending_may_reveal_holder(&responses(per_node)),
            expected,
            "{per_node:?}"
        );
    }
}

#[test]
fn subscribed_waiter_sleeps_until_quorum_could_be_free() {
    let held = [held_by(A, 3000), held_by(A, 1000), held_by(A, 2000)];
    assert_eq!(plan(&held, context()).due(), at(2001));
    assert_eq!(
        plan(&[held_by(A, 60_000)], context()).due(),
        at(5000),
        "the periodic check should cap the wait"
    );
}

#[test]
fn attempt_during_throttle_interval_schedules_follow_up() {
    for (attempted_at, due) in [(1099, 1200), (1100, 4101)] {
        let context = WaitContext {
            now: at(1100),
            attempted_at: at(attempted_at),
            last_notified_at: at(1000),
            ..context()
        };
        assert_eq!(plan(&[held_by(A, 3000)], context).due(), at(due));
    }
}

#[test]
fn waiter_polls_without_notifications() {
    assert_eq!(
        plan(&[held_by(OTHER_LIBRARY, 3000)], context()).due(),
        at(400)
    );
    assert_eq!(plan(&[held_by(OTHER_LIBRARY, 30)], context()).due(), at(31));
    let unsubscribed = WaitContext {
        subscribed: false,
        ticket: None,
        ..context()
    };
    assert_eq!(plan(&[held_by(A, 3000)], unsubscribed).due(), at(400));
}

#[test]
fn waiter_retries_when_notified_for_own_later_or_no_ticket() {
    for notification in [reserved_for(5), reserved_for(6), Notification::default()] {
        let mut plan = plan(&[held_by(A, 3000); 3], context());
        plan.on_notification(0, notification, at(10));
        plan.on_notification(0, notification, at(10));
        assert_eq!(
            plan.due(),
            at(11),
            "should wait one round trip for other nodes"
        );
        plan.on_notification(2, notification, at(10));
        assert_eq!(plan.due(), at(10));
        plan.on_notification(1, reserved_for(4), at(10));
        assert_eq!(
            plan.due(),
            at(10),
            "a late notification does not cancel the attempt"
        );
    }
}

#[test]
fn free_nodes_count_toward_quorum() {
    let mut plan = plan(&[held_by(A, 3000), held_by(A, 3000), GRANTED], context());
    plan.on_notification(0, reserved_for(5), at(10));
    assert_eq!(plan.due(), at(10));
}

#[test]
fn earlier_ticket_postpones_attempt_but_not_periodic_check() {
    for ticket in [Some(ticket(5)), None] {
        let mut plan = plan(
            &[held_by(A, 30)],
            WaitContext {
                ticket,
                ..context()
            },
        );
        plan.on_notification(0, reserved_for(3), at(10));
        assert_eq!(plan.due(), at(210));
        plan.on_notification(0, reserved_for(4), at(4990));
        assert_eq!(plan.due(), at(5000));
    }
}

#[test]
fn wakeup_is_jittered_unless_lock_is_reserved() {
    for (notification, due) in [(reserved_for(5), at(10)), (Notification::default(), at(11))] {
        let mut plan = plan(
            &[held_by(A, 3000)],
            WaitContext {
                random: u32::MAX,
                ..context()
            },
        );
        plan.on_notification(0, notification, at(10));
        assert_eq!(plan.due(), due);
    }
}

#[test]
fn waiter_retries_immediately_after_resubscribe() {
    let mut plan = plan(&[held_by(A, 3000)], context());
    plan.on_resubscribe(at(10));
    assert_eq!(plan.due(), at(10));
}

#[test]
fn split_vote_backoff_doubles_and_notifications_only_shorten_the_first() {
    for (split_votes, backoff) in [(1, 4), (2, 8), (3, 16), (30, 400)] {
        let context = WaitContext {
            split_votes,
            random: u32::MAX,
            ..context()
        };
        let mut plan = plan(&[held_by(A, 3000), held_by(B, 3000), GRANTED], context);
        assert_eq!(plan.due(), at(backoff));
        (0..3).for_each(|node| plan.on_notification(node, reserved_for(6), at(1)));
        assert_eq!(plan.due(), at(if split_votes == 1 { 1 } else { backoff }));
        plan.on_notification(0, reserved_for(5), at(2));
        assert!(
            plan.due() <= at(2),
            "a majority is reserved for this waiter"
        );
    }
}

#[test]
fn repeated_split_vote_keeps_its_backoff_without_a_reserved_majority() {
    for (ticket, notifying_nodes) in [(Some(ticket(5)), 1), (None, 3)] {
        let context = WaitContext {
            ticket,
            split_votes: 3,
            random: u32::MAX,
            ..context()
        };
        let mut plan = plan(&[held_by(A, 3000), held_by(B, 3000), FAILED], context);
        for node in 0..notifying_nodes {
            plan.on_notification(node, Notification { next: ticket }, at(1));
        }
        assert_eq!(plan.due(), at(16), "{ticket:?}");
    }
}
