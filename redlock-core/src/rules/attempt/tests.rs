//! Verifies how an attempt reaches its outcome and plans cleanup, using scripted node responses.

use std::time::Duration;

use super::*;
use crate::rules::{
    Drift,
    fixtures::{FAILED, GRANTED, HELD_BY_ANOTHER, NOT_SENT, VALIDITY, at, nodes, quorum, ttl},
};

fn start(nodes: usize) -> Attempt {
    Attempt::start(
        quorum(nodes),
        ttl(1000),
        Timing::new(Drift::default()),
        at(0),
    )
}

fn unwrap_granted(progress: AttemptProgress) -> HeldLock {
    match progress {
        AttemptProgress::Granted(lock) => lock,
        other => panic!("{other:?}"),
    }
}

#[test]
fn validity_is_counted_from_the_start_of_the_attempt() {
    let mut attempt = start(3);
    assert_eq!(
        attempt.on_response(1, GRANTED, at(100)),
        AttemptProgress::Undecided
    );
    let lock = unwrap_granted(attempt.on_response(0, GRANTED, at(200)));
    assert_eq!(lock.valid_until(), at(VALIDITY));
    assert_eq!(attempt.started(), at(0));
}

#[test]
fn quorum_reached_after_validity_fails_attempt() {
    let mut attempt = start(1);
    let late = at(VALIDITY).saturating_add(Duration::from_nanos(1));
    let progress = attempt.on_response(0, GRANTED, late);
    assert_eq!(progress, AttemptProgress::Failed(RoundOutcome::TooLate));
    let cleanup = CleanupPlan {
        release_now: nodes([0]),
        release_after_response: nodes([]),
    };
    assert_eq!(attempt.abort(), cleanup);
}

#[test]
fn cleanup_only_skips_nodes_that_cannot_have_the_key() {
    let refused = AttemptProgress::Failed(RoundOutcome::Refused);
    let mut attempt = start(5);
    attempt.on_response(0, GRANTED, at(1));
    attempt.on_response(1, FAILED, at(1));
    attempt.on_response(2, NOT_SENT, at(1));
    assert_eq!(attempt.on_response(3, HELD_BY_ANOTHER, at(1)), refused);
    let cleanup = CleanupPlan {
        release_now: nodes([0, 1]),
        release_after_response: nodes([4]),
    };
    assert_eq!(attempt.abort(), cleanup);

    // A late grant changes the cleanup, but not the result.
    assert_eq!(attempt.on_response(4, GRANTED, at(2)), refused);
    let cleanup = CleanupPlan {
        release_now: nodes([0, 1, 4]),
        release_after_response: nodes([]),
    };
    assert_eq!(attempt.abort(), cleanup);
}

#[test]
fn timed_out_node_counts_as_failed_but_may_still_respond() {
    let mut attempt = start(3);
    attempt.on_response(0, GRANTED, at(1));
    let progress = attempt.on_timeout(at(50));
    assert_eq!(progress, AttemptProgress::Failed(RoundOutcome::Unavailable));
    assert_eq!(attempt.responses().failed(), nodes([1, 2]));
    let cleanup = CleanupPlan {
        release_now: nodes([0]),
        release_after_response: nodes([1, 2]),
    };
    assert_eq!(attempt.abort(), cleanup);
}

#[test]
fn every_attempt_is_decided_after_the_timeout() {
    for nodes in 1..=5 {
        for granted in 0..nodes {
            let mut attempt = start(nodes);
            let mut progress = AttemptProgress::Undecided;
            for node in 0..granted {
                progress = attempt.on_response(node, GRANTED, at(1));
            }
            if progress == AttemptProgress::Undecided {
                progress = attempt.on_timeout(at(50));
            }
            assert_ne!(progress, AttemptProgress::Undecided);
        }
    }
}

#[test]
fn cancelled_attempt_releases_nodes_only_after_they_respond() {
    let cleanup = CleanupPlan {
        release_now: nodes([]),
        release_after_response: nodes([0, 1, 2]),
    };
    assert_eq!(start(3).abort(), cleanup);
}

#[test]
fn key_expiry_bound_is_twice_the_ttl_unless_response_is_late() {
    assert_eq!(start(1).expired_everywhere_at(at(0)), at(2 * 1000 + 12));
    assert!(
        start(1).expired_everywhere_at(at(1900)) > at(1900 + 1000),
        "a late response should push back the expiry"
    );
}

#[test]
fn new_lock_tracks_pending_nodes() {
    let mut attempt = start(5);
    attempt.on_response(4, HELD_BY_ANOTHER, at(1));
    attempt.on_response(0, GRANTED, at(1));
    attempt.on_response(1, GRANTED, at(1));
    let mut lock = unwrap_granted(attempt.on_response(2, GRANTED, at(1)));
    assert_eq!(lock.confirmed(), nodes([0, 1, 2]));
    assert_eq!(lock.pending(), nodes([3]));
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])), "node 4 has no key");
}
