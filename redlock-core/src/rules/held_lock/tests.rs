//! Verifies how a held lock handles expiry, release, resets and late votes, using scripted node
//! responses.

use super::*;
use crate::rules::fixtures::{
    FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, NOT_SENT, VALIDITY, at, held_lock, nodes,
};

#[test]
fn lock_expires_without_any_message() {
    let lock = held_lock();
    assert!(lock.is_valid(at(VALIDITY - 1)));
    assert!(!lock.is_valid(at(VALIDITY)));
    assert_eq!(lock.remaining(at(VALIDITY - 8)), 8 * MS);
    assert_eq!(lock.remaining(at(VALIDITY + 8)), Duration::ZERO);
}

#[test]
fn released_lock_is_invalid_and_lists_its_nodes_once() {
    let mut lock = held_lock();
    assert_eq!(lock.finish(), Some(nodes([0, 1])));
    assert!(!lock.is_valid(at(1)));
    assert_eq!(lock.remaining(at(1)), Duration::ZERO);
    assert_eq!(lock.finish(), None);
}

#[test]
fn late_grant_counts_as_a_vote_while_the_lock_is_held() {
    let mut lock = held_lock();
    assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Keep);
    assert_eq!(lock.confirmed(), nodes([0, 1, 2]));
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])));
}

#[test]
fn late_grant_after_release_is_cleaned_up() {
    for (response, expected) in [
        (GRANTED, LateResponse::Release),
        (FAILED, LateResponse::Release),
        (HELD_BY_ANOTHER, LateResponse::Keep),
    ] {
        let mut lock = held_lock();
        lock.finish();
        assert_eq!(lock.on_late_response(2, response), expected);
        assert!(!lock.is_valid(at(1)));
    }
}

#[test]
fn late_responding_node_is_released_if_it_may_have_key() {
    for (response, released) in [
        (FAILED, nodes([0, 1, 2])),
        (NOT_SENT, nodes([0, 1])),
        (HELD_BY_ANOTHER, nodes([0, 1])),
    ] {
        let mut lock = held_lock();
        lock.on_late_response(2, response);
        assert_eq!(lock.finish(), Some(released));
    }
}

#[test]
fn node_that_had_the_key_is_released_regardless_of_its_response() {
    for response in [NOT_SENT, GRANTED, NOT_HELD] {
        let mut lock = held_lock();
        lock.nodes.possible.insert(2);
        lock.finish();
        assert_eq!(lock.on_late_response(2, response), LateResponse::Release);
    }
}

#[test]
fn loss_is_reported_once_shortly_before_expiry() {
    let mut lock = held_lock();
    assert_eq!(lock.expire(at(VALIDITY - 3), 2 * MS), None);
    assert_eq!(lock.end(), None);
    let loss = Loss {
        reason: LossReason::Expired,
        release: nodes([0, 1]),
    };
    assert_eq!(lock.expire(at(VALIDITY - 2), 2 * MS), Some(loss));
    assert!(!lock.is_valid(at(VALIDITY - 2)));
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::Expired)));
    assert_eq!(lock.expire(at(VALIDITY), 2 * MS), None);
}

#[test]
fn released_or_detached_lock_cannot_be_lost() {
    let mut released = held_lock();
    released.finish();
    let mut detached = held_lock();
    detached.detach();
    for (mut lock, end) in [(released, LockEnd::Released), (detached, LockEnd::Detached)] {
        assert_eq!(lock.expire(at(VALIDITY), Duration::ZERO), None);
        assert_eq!(lock.end(), Some(end));
    }
}

#[test]
fn lost_lock_stays_lost_when_detached() {
    let mut lock = held_lock();
    lock.expire(at(VALIDITY), Duration::ZERO);
    lock.detach();
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::Expired)));
    assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Release);
}

#[test]
fn reset_invalidates_lock_only_on_quorum_loss() {
    for bits in 0_u8..8 {
        let removed: NodeSet = (0..3).filter(|node| bits & (1 << node) != 0).collect();
        let mut lock = held_lock();
        let loss = lock.on_reset(removed);
        assert_eq!(loss.is_some(), removed.len() >= 2, "{removed:?}");
        assert_eq!(lock.is_valid(at(1)), loss.is_none(), "{removed:?}");
        if loss.is_some() {
            // Node 2 isn't released until it responds.
            let expected = Loss {
                reason: LossReason::QuorumLost,
                release: nodes([0, 1]),
            };
            assert_eq!(loss, Some(expected));
            assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::QuorumLost)));
        } else {
            assert_eq!(lock.confirmed(), nodes([0, 1]).difference(removed));
        }
    }
}

#[test]
fn node_without_key_does_not_count_toward_quorum_after_reset() {
    let mut lock = held_lock();
    assert_eq!(
        lock.on_late_response(2, HELD_BY_ANOTHER),
        LateResponse::Keep
    );
    let loss = Loss {
        reason: LossReason::QuorumLost,
        release: nodes([0, 1]),
    };
    assert_eq!(
        lock.on_reset(nodes([0])),
        Some(loss),
        "only node 1 has the key"
    );
    assert!(!lock.is_valid(at(1)));
}

#[test]
fn reset_does_not_mark_released_lock_as_lost() {
    let mut lock = held_lock();
    lock.on_late_response(2, NOT_HELD);
    lock.finish();
    assert_eq!(lock.on_reset(nodes([0, 1, 2])), None);
    assert_eq!(lock.end(), Some(LockEnd::Released));
}

#[test]
fn loss_reason_display() {
    for (reason, text) in [
        (LossReason::Expired, "it expired before it was extended"),
        (
            LossReason::QuorumLost,
            "its key no longer exists on a quorum of nodes",
        ),
        (
            LossReason::MaxHoldExceeded,
            "it reached its maximum hold time",
        ),
    ] {
        assert_eq!(reason.to_string(), text);
    }
}
