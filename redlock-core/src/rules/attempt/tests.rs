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

fn granted(progress: AttemptProgress) -> HeldLock {
    match progress {
        AttemptProgress::Granted(lock) => lock,
        other => panic!("{other:?}"),
    }
}

#[test]
fn validity_is_counted_from_the_start_of_the_attempt() {
    let mut attempt = start(3);
    assert_eq!(
        attempt.answered(1, GRANTED, at(100)),
        AttemptProgress::Undecided
    );
    let lock = granted(attempt.answered(0, GRANTED, at(200)));
    assert_eq!(lock.valid_until(), at(VALIDITY));
    assert_eq!(attempt.started(), at(0));
}

#[test]
fn an_attempt_fails_if_a_majority_grants_it_after_the_validity() {
    let mut attempt = start(1);
    let late = at(VALIDITY).after(Duration::from_nanos(1));
    let progress = attempt.answered(0, GRANTED, late);
    assert_eq!(progress, AttemptProgress::Failed(RoundOutcome::TooLate));
    let clean_up = CleanupPlan {
        release_now: nodes([0]),
        release_when_answered: nodes([]),
    };
    assert_eq!(attempt.abort(), clean_up);
}

#[test]
fn clean_up_skips_only_nodes_that_certainly_have_no_key() {
    let refused = AttemptProgress::Failed(RoundOutcome::Refused);
    let mut attempt = start(5);
    attempt.answered(0, GRANTED, at(1));
    attempt.answered(1, FAILED, at(1));
    attempt.answered(2, NOT_SENT, at(1));
    assert_eq!(attempt.answered(3, HELD_BY_ANOTHER, at(1)), refused);
    let clean_up = CleanupPlan {
        release_now: nodes([0, 1]),
        release_when_answered: nodes([4]),
    };
    assert_eq!(attempt.abort(), clean_up);

    // A late grant changes the clean-up, but not the result.
    assert_eq!(attempt.answered(4, GRANTED, at(2)), refused);
    let clean_up = CleanupPlan {
        release_now: nodes([0, 1, 4]),
        release_when_answered: nodes([]),
    };
    assert_eq!(attempt.abort(), clean_up);
}

#[test]
fn a_node_that_timed_out_has_failed_but_may_still_answer() {
    let mut attempt = start(3);
    attempt.answered(0, GRANTED, at(1));
    let progress = attempt.timed_out(at(50));
    assert_eq!(progress, AttemptProgress::Failed(RoundOutcome::Unavailable));
    assert_eq!(attempt.responses().failed(), nodes([1, 2]));
    let clean_up = CleanupPlan {
        release_now: nodes([0]),
        release_when_answered: nodes([1, 2]),
    };
    assert_eq!(attempt.abort(), clean_up);
}

#[test]
fn every_attempt_is_decided_after_the_timeout() {
    for nodes in 1..=5 {
        for granted in 0..nodes {
            let mut attempt = start(nodes);
            let mut progress = AttemptProgress::Undecided;
            for node in 0..granted {
                progress = attempt.answered(node, GRANTED, at(1));
            }
            if progress == AttemptProgress::Undecided {
                progress = attempt.timed_out(at(50));
            }
            assert_ne!(progress, AttemptProgress::Undecided);
        }
    }
}

#[test]
fn a_cancelled_attempt_waits_for_every_node_before_it_releases_the_node() {
    let clean_up = CleanupPlan {
        release_now: nodes([]),
        release_when_answered: nodes([0, 1, 2]),
    };
    assert_eq!(start(3).abort(), clean_up);
}

#[test]
fn keys_of_an_attempt_expire_after_twice_their_ttl_at_the_latest() {
    assert_eq!(start(1).expired_everywhere_at(at(0)), at(2 * 1000 + 12));
    assert!(
        start(1).expired_everywhere_at(at(1900)) > at(1900 + 1000),
        "a late answer"
    );
}

#[test]
fn a_new_lock_knows_the_nodes_that_have_not_answered() {
    let mut attempt = start(5);
    attempt.answered(4, HELD_BY_ANOTHER, at(1));
    attempt.answered(0, GRANTED, at(1));
    attempt.answered(1, GRANTED, at(1));
    let mut lock = granted(attempt.answered(2, GRANTED, at(1)));
    assert_eq!(lock.confirmed(), nodes([0, 1, 2]));
    assert_eq!(lock.pending(), nodes([3]));
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])), "node 4 has no key");
}
