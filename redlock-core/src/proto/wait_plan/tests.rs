use proptest::prelude::*;

use super::*;
use crate::proto::fixtures::{FAILED, GRANTED, HELD_BY_ANOTHER, MS, at, responses};

/// Holders that notify waiters when they release the lock.
const A: Fingerprint = Fingerprint::new(1);
const B: Fingerprint = Fingerprint::new(3);
/// A holder that does not notify waiters.
const OTHER_LIBRARY: Fingerprint = Fingerprint::new(2);

/// The answer of a node that has a key of this holder.
fn held_by(holder: Fingerprint, remaining: u32) -> NodeResponse {
    NodeResponse::Vote(Vote::held_by(holder, Some(MS * remaining)))
}

/// A subscribed waiter without random pauses.
fn context() -> WaitContext {
    WaitContext {
        now: at(0),
        poll_at: at(400),
        subscribed: true,
        last_attempt_at: at(9000),
        round_trip: MS,
        random: 0,
    }
}

/// The plan after the first attempt.
fn first_plan(of: &[NodeResponse], context: WaitContext) -> WaitPlan {
    WaitPlan::after(&responses(of), context, WaitHistory::default())
}

fn released_by(holder: Fingerprint, subscribers: u32) -> Notification {
    Notification { released_by: Some(holder), subscribers }
}

#[test]
fn the_responses_show_what_blocked_an_attempt() {
    const PENDING: NodeResponse = NodeResponse::Pending;
    let (a, b) = (held_by(A, 9), held_by(B, 9));
    for (of, expected) in [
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
        assert_eq!(BlockedBy::of(&responses(of)), expected, "{of:?}");
    }
}

#[test]
fn a_missing_response_can_reveal_the_holder() {
    const PENDING: NodeResponse = NodeResponse::Pending;
    let (a, b) = (held_by(A, 900), held_by(B, 900));
    for (of, expected) in [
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
        assert_eq!(BlockedBy::could_still_change(&responses(of)), expected, "{of:?}");
    }
}

#[test]
fn a_subscribed_waiter_sleeps_until_a_majority_could_be_free() {
    let due = |of: &[NodeResponse], context| first_plan(of, context).due();
    let held = [held_by(A, 900), held_by(A, 700), held_by(A, 800)];
    assert_eq!(due(&held, context()), at(801));
    let last_attempt_at = at(500);
    assert_eq!(due(&held, WaitContext { last_attempt_at, ..context() }), at(500));
    assert_eq!(due(&[held_by(A, 3_600_000); 3], context()), at(5000), "at most 5 s");
    let without_expiry = NodeResponse::Vote(Vote::held_by(A, None));
    assert_eq!(due(&[without_expiry; 3], context()), at(400));

    let unsubscribed = WaitContext { subscribed: false, ..context() };
    assert_eq!(due(&held, unsubscribed), at(400), "it follows the retry policy");
    assert_eq!(due(&[held_by(A, 20), held_by(A, 30), GRANTED], unsubscribed), at(21));
}

#[test]
fn a_holder_that_notifies_no_one_is_polled() {
    let due = |remaining| first_plan(&[held_by(OTHER_LIBRARY, remaining); 3], context()).due();
    assert_eq!(due(60_000), at(400), "when the retry policy says so");
    assert_eq!(due(100), at(101), "when the key expires");
}

#[test]
fn the_next_attempt_is_due_when_a_majority_has_notified_the_waiter() {
    let mut plan = first_plan(&[held_by(A, 900); 5], context());
    plan.notified(4, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(11), "one round trip later, in case the others are lost");
    plan.notified(4, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(11), "one node cannot be a majority");
    plan.notified(0, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(11));
    plan.notified(1, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(10));
    assert_eq!(plan.history().released, Some(A));

    let mut single_node = first_plan(&[held_by(A, 900)], context());
    single_node.notified(0, released_by(A, 1), at(10));
    assert_eq!(single_node.due(), at(10));
}

#[test]
fn nodes_that_were_free_count_towards_the_majority() {
    let a = held_by(A, 900);
    let mut plan = first_plan(&[a, a, a, GRANTED, GRANTED], context());
    plan.notified(0, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(10));
}

#[test]
fn several_subscribers_try_at_random_times() {
    let due = |random, round_trip, subscribers| {
        let context = WaitContext { random, round_trip, ..context() };
        let mut plan = first_plan(&[held_by(A, 900); 3], context);
        plan.notified(0, released_by(A, subscribers), at(10));
        plan.notified(1, released_by(A, subscribers), at(10));
        plan.due()
    };
    assert_eq!(due(0, MS, 8), at(10));
    assert_eq!(due(u32::MAX, MS, 8), at(17));
    assert_eq!(due(u32::MAX, MS / 20, 8), at(17), "timers have a resolution of a millisecond");
    assert_eq!(due(u32::MAX, MS, u32::MAX), at(109), "implausible numbers are limited");
}

#[test]
fn a_waiter_that_was_too_late_before_tries_earlier() {
    let due = |wake_ups_lost| {
        let context = WaitContext { random: u32::MAX, ..context() };
        let mut history = WaitHistory::default();
        history.set_wake_ups_lost(wake_ups_lost);
        let mut plan = WaitPlan::after(&responses(&[held_by(A, 900)]), context, history);
        plan.notified(0, released_by(A, 9), at(10));
        plan.due()
    };
    assert_eq!([due(0), due(1), due(3)], [at(18), at(14), at(12)]);
    assert_eq!(due(u32::MAX), at(10));
}

#[test]
fn a_late_notification_about_an_earlier_holder_is_ignored() {
    let held = responses(&[held_by(A, 900); 3]);
    let after_release_of = |holder| {
        let history = WaitHistory { released: Some(holder), ..WaitHistory::default() };
        WaitPlan::after(&held, context(), history)
    };
    let mut plan = after_release_of(B);
    plan.notified(0, released_by(B, 1), at(10));
    assert_eq!((plan.due(), plan.history().released), (at(901), Some(B)));
    plan.notified(0, released_by(A, 1), at(10));
    plan.notified(1, released_by(B, 1), at(10));
    assert_eq!(plan.due(), at(11), "only node 0 was released by the current holder");

    let mut plan = after_release_of(A);
    plan.notified(0, released_by(A, 1), at(10));
    assert_eq!(plan.due(), at(11), "the same client holds the lock again");
}

#[test]
fn a_notification_can_name_a_new_holder_or_none() {
    let held = [held_by(A, 900); 3];
    let mut plan = first_plan(&held, context());
    plan.notified(0, released_by(A, 1), at(10));
    plan.notified(0, released_by(B, 1), at(10));
    plan.notified(1, released_by(B, 1), at(10));
    assert_eq!((plan.due(), plan.history().released), (at(10), Some(B)), "B held the lock after A");

    let mut plan = first_plan(&held, context());
    plan.notified(0, Notification { released_by: None, subscribers: 1 }, at(10));
    assert_eq!(plan.due(), at(11));
}

#[test]
fn a_waiter_tries_again_when_it_may_have_missed_a_notification() {
    let mut plan = first_plan(&[held_by(A, 900); 3], context());
    plan.resubscribed(at(5));
    assert_eq!(plan.due(), at(5));
    plan.resubscribed(at(6));
    assert_eq!(plan.due(), at(5));
}

#[test]
fn split_votes_are_retried_after_a_random_pause_that_doubles() {
    let split = responses(&[held_by(A, 900), held_by(B, 900), GRANTED]);
    let due = |attempts: u32, random, poll_at| {
        let history = WaitHistory { split_votes_in_a_row: attempts - 1, ..WaitHistory::default() };
        WaitPlan::after(&split, WaitContext { random, poll_at, ..context() }, history).due()
    };
    assert_eq!(due(1, u32::MAX, at(10_000)), at(4));
    assert_eq!(due(2, u32::MAX, at(10_000)), at(8));
    assert_eq!(due(5, 0, at(10_000)), at(0));
    assert_eq!(due(u32::MAX, u32::MAX, at(10_000)), at(500));
    assert_eq!(due(20, u32::MAX, at(400)), at(400), "at the latest when the retry policy says so");
}

/// Another client may send notifications all the time.
#[test]
fn notifications_without_a_release_cause_ever_fewer_attempts() {
    let held = responses(&[held_by(A, 60_000); 3]);
    let (mut history, mut attempts) = (WaitHistory::default(), vec![]);
    let mut plan = WaitPlan::after(&held, context(), history);
    for now in 0..5000 {
        if plan.due() <= at(now) {
            history = plan.history();
            let context = WaitContext { now: at(now), last_attempt_at: at(90_000), ..context() };
            plan = WaitPlan::after(&held, context, history);
            attempts.push(now);
        }
        let released_by = [None, Some(A), Some(B)][attempts.len() % 3];
        (0..3).for_each(|node| {
            plan.notified(node, Notification { released_by, subscribers: 1 }, at(now));
        });
    }
    assert_eq!(attempts, [1, 2, 5, 12, 27, 58, 121, 248, 503, 1014, 2014, 3014, 4014]);

    // A new holder resets the false-alarm backoff, so its release wakes the waiter at once.
    let next = responses(&[held_by(B, 60_000); 3]);
    let context = WaitContext { now: at(5000), last_attempt_at: at(90_000), ..context() };
    let mut plan = WaitPlan::after(&next, context, plan.history());
    (0..3).for_each(|node| plan.notified(node, released_by(B, 1), at(5001)));
    assert_eq!(plan.due(), at(5001));
}

/// Keys of crashed clients can keep the vote split until they expire, and a faulty node may not name the holder.
#[test]
fn notifications_that_lead_to_no_known_holder_cause_ever_fewer_attempts() {
    let split = responses(&[held_by(A, 60_000), held_by(B, 60_000), GRANTED]);
    let unnamed = NodeResponse::Vote(Vote::held_by_another(None));
    let unknown = responses(&[held_by(A, 60_000), unnamed, GRANTED]);
    let context = |now| {
        let (poll_at, last_attempt_at) = (at(90_000), at(90_000));
        WaitContext { now: at(now), poll_at, last_attempt_at, random: u32::MAX, ..context() }
    };
    for (found, released_by) in [(&split, None), (&split, Some(A)), (&unknown, None)] {
        let (mut plan, mut attempts) =
            (WaitPlan::after(found, context(0), WaitHistory::default()), vec![]);
        for now in 0..2000 {
            if plan.due() <= at(now) {
                plan = WaitPlan::after(found, context(now), plan.history());
                attempts.push(now);
            }
            let released_by = released_by.map(|_| Fingerprint::new(now));
            plan.notified(0, Notification { released_by, subscribers: 1 }, at(now));
        }
        assert_eq!(attempts[..9], [1, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(attempts[9..17], [10, 13, 20, 35, 66, 129, 256, 511]);
        assert!(attempts.len() < 20, "{attempts:?}");
        assert_eq!(plan.history().wake_ups_lost, DOUBTFUL_ALARMS);
    }
}

proptest! {
    #[test]
    fn a_notification_never_delays_the_next_attempt(
        remaining in prop::collection::vec(0_u32..10_000, 1..=5),
        subscribed: bool,
        random: u32,
        notifications in
            prop::collection::vec((0_usize..6, 0_u64..3, 0_u32..5, 0_u64..10_000), 0..20),
    ) {
        let held: Vec<_> = remaining.iter().map(|remaining| held_by(A, *remaining)).collect();
        let context = WaitContext { subscribed, random, ..context() };
        let mut plan = first_plan(&held, context);
        let mut sorted = remaining.clone();
        sorted.sort_unstable();
        let free_at = at(u64::from(sorted[remaining.len() / 2]) + 1);
        let latest = if subscribed { at(5000) } else { at(400) };
        prop_assert_eq!(plan.due(), free_at.min(latest));
        for (node, holder, subscribers, now) in notifications {
            let before = plan.due();
            let released_by = (holder > 0).then(|| Fingerprint::new(holder));
            plan.notified(node, Notification { released_by, subscribers }, at(now));
            prop_assert!(plan.due() <= before);
        }
    }
}

#[test]
fn split_votes_are_counted_anew_after_a_release() {
    let count = |was_notified| {
        let history =
            WaitHistory { was_notified, split_votes_in_a_row: 3, ..WaitHistory::default() };
        history.with_attempt(BlockedBy::SplitVote).split_votes_in_a_row
    };
    assert_eq!([count(false), count(true)], [4, 1]);
}
