//! Verifies lock extension, key restoration and lease resumption, using scripted node responses.

use super::*;
use crate::rules::{
    Drift, LateResponse, LockEnd, Timing,
    fixtures::{
        FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, VALIDITY, at, held_lock, held_lock_with,
        nodes, quorum, ttl,
    },
};

/// Feeds `responses` to the extension and returns the last step.
fn respond(
    lock: &mut HeldLock,
    extension: &mut Extension,
    responses: &[(usize, NodeResponse)],
    now: Moment,
) -> ExtensionStep {
    let mut step = ExtensionStep::Undecided;
    for &(node, response) in responses {
        step = lock.on_extension_response(extension, node, response, now);
    }
    step
}

/// Extends the lock, with the given responses from nodes 0 and 1.
fn extend(lock: &mut HeldLock, started: Moment, responses: [NodeResponse; 2]) -> ExtensionStep {
    let mut extension = lock.extend(ttl(1000), started).unwrap();
    respond(
        lock,
        &mut extension,
        &[(0, responses[0]), (1, responses[1])],
        started.saturating_add(MS),
    )
}

#[test]
fn validity_is_counted_from_extension_start() {
    let mut lock = held_lock();
    lock.on_late_response(2, GRANTED);
    let mut extension = lock.extend(ttl(1000), at(300)).unwrap();
    assert_eq!(extension.asked(), nodes([0, 1, 2]));
    let step = respond(&mut lock, &mut extension, &[(0, GRANTED)], at(400));
    assert_eq!(step, ExtensionStep::Undecided);
    let step = respond(&mut lock, &mut extension, &[(2, GRANTED)], at(500));
    assert_eq!(step, ExtensionStep::Extended(at(300 + VALIDITY)));
    assert!(lock.is_valid(at(300 + VALIDITY - 1)));
}

#[test]
fn short_ttl_extension_does_not_shorten_lock() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(100), at(0)).unwrap();
    let step = respond(
        &mut lock,
        &mut extension,
        &[(0, GRANTED), (1, GRANTED)],
        at(1),
    );
    assert_eq!(step, ExtensionStep::Extended(at(VALIDITY)));
}

#[test]
fn extension_skips_node_with_pending_acquire() {
    assert_eq!(
        held_lock().extend(ttl(1000), at(0)).unwrap().asked(),
        nodes([0, 1])
    );
}

#[test]
fn extension_is_decided_once_all_asked_nodes_respond() {
    for (responses, outcome) in [
        ([FAILED, GRANTED], RoundOutcome::Unavailable),
        ([FAILED, FAILED], RoundOutcome::Unavailable),
        ([FAILED, NOT_HELD], RoundOutcome::Refused),
    ] {
        let mut lock = held_lock();
        assert_eq!(
            extend(&mut lock, at(100), responses),
            ExtensionStep::Unchanged(outcome)
        );
        assert_eq!(lock.valid_until(), at(VALIDITY));
    }
}

#[test]
fn expired_lock_is_lost_instead_of_extended() {
    let mut lock = held_lock();
    let loss = Loss {
        reason: LossReason::Expired,
        release: nodes([0, 1]),
    };
    assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(loss));
    assert!(!lock.is_valid(at(0)));
    let already_reported = Loss {
        release: NodeSet::EMPTY,
        ..loss
    };
    assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(already_reported));
    assert_eq!(lock.finish(), None);
}

#[test]
fn quorum_reached_after_expiry_is_rejected() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(900)).unwrap();
    let responses = [(0, GRANTED), (1, GRANTED)];
    let step = respond(&mut lock, &mut extension, &responses, at(VALIDITY));
    let loss = Loss {
        reason: LossReason::Expired,
        release: nodes([0, 1]),
    };
    assert_eq!(step, ExtensionStep::Lost(loss));
}

#[test]
fn failed_extension_does_not_change_the_lock() {
    let mut lock = held_lock();
    let step = extend(&mut lock, at(100), [FAILED, FAILED]);
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Unavailable));
    assert_eq!(lock.valid_until(), at(VALIDITY));
    assert_eq!(lock.confirmed(), nodes([0, 1]));

    let step = extend(&mut lock, at(300), [FAILED, NOT_HELD]);
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Refused));

    let mut extension = lock.extend(ttl(1000), at(500)).unwrap();
    let step = lock.on_extension_timeout(&mut extension, at(600));
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Unavailable));
    assert!(lock.is_valid(at(VALIDITY - 1)));

    let mut extension = lock.extend(ttl(1000), at(900)).unwrap();
    let step = lock.on_extension_timeout(&mut extension, at(VALIDITY));
    assert!(matches!(
        step,
        ExtensionStep::Lost(Loss {
            reason: LossReason::Expired,
            ..
        })
    ));
}

#[test]
fn quorum_loss_invalidates_lock_immediately() {
    for responses in [
        [NOT_HELD, NOT_HELD],
        [HELD_BY_ANOTHER, NOT_HELD],
        [HELD_BY_ANOTHER, HELD_BY_ANOTHER],
    ] {
        let mut lock = held_lock();
        lock.on_late_response(2, GRANTED);
        let loss = Loss {
            reason: LossReason::QuorumLost,
            release: nodes([0, 1, 2]),
        };
        assert_eq!(
            extend(&mut lock, at(100), responses),
            ExtensionStep::Lost(loss)
        );
        assert!(!lock.is_valid(at(102)));
        // The original loss reason is preserved even though the lock has since expired.
        let already_reported = Loss {
            release: NodeSet::EMPTY,
            ..loss
        };
        assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(already_reported));
    }
}

#[test]
fn quorum_loss_is_detected_from_late_responses() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(0)).unwrap();
    lock.on_extension_timeout(&mut extension, at(1));
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 1, NOT_HELD, at(1)),
        None
    );
    assert!(lock.is_valid(at(1)));
    let loss = Loss {
        reason: LossReason::QuorumLost,
        release: nodes([0, 1]),
    };
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 0, HELD_BY_ANOTHER, at(1)),
        Some(loss)
    );
    assert!(!lock.is_valid(at(1)));
    let again = lock.on_late_extension_response(&mut extension, 2, NOT_HELD, at(1));
    assert_eq!(again, None, "loss should only be reported once");
}

#[test]
fn overlapping_extensions_succeed_in_any_order() {
    let responses = [(0, GRANTED), (1, GRANTED)];
    for (order, starts) in [([0, 1], [100, 200]), ([1, 0], [200, 200])] {
        let mut lock = held_lock();
        let mut extensions = [100, 200].map(|now| lock.extend(ttl(1000), at(now)).unwrap());
        let steps =
            order.map(|index| respond(&mut lock, &mut extensions[index], &responses, at(300)));
        assert_eq!(
            steps,
            starts.map(|start| ExtensionStep::Extended(at(start + VALIDITY)))
        );
    }
}

#[test]
fn overlapping_extensions_do_not_share_votes() {
    let mut lock = held_lock();
    for node in 0..2 {
        let mut extension = lock.extend(ttl(1000), at(100)).unwrap();
        let step = respond(&mut lock, &mut extension, &[(node, GRANTED)], at(200));
        assert_eq!(step, ExtensionStep::Undecided);
    }
}

#[test]
fn responses_after_release_are_ignored() {
    let responses = [(0, GRANTED), (1, GRANTED)];
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(200)).unwrap();
    lock.finish();
    assert_eq!(
        respond(&mut lock, &mut extension, &responses, at(300)),
        ExtensionStep::Ignored
    );
    let step = lock.on_extension_timeout(&mut extension, at(VALIDITY));
    assert_eq!(step, ExtensionStep::Ignored);
    assert!(!lock.is_valid(at(301)));
}

#[test]
fn late_extension_responses_update_confirmed_nodes() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(500)).unwrap();
    for (node, response) in [(1, NOT_HELD), (2, GRANTED), (0, FAILED)] {
        assert_eq!(
            lock.on_late_extension_response(&mut extension, node, response, at(500)),
            None
        );
    }
    assert_eq!(lock.confirmed(), nodes([0, 2]));
    lock.finish();
    lock.on_late_extension_response(&mut extension, 1, GRANTED, at(500));
    assert_eq!(lock.confirmed(), nodes([0, 2]));
}

#[test]
fn extension_pushes_back_key_expiry_bound() {
    let mut lock = held_lock();
    assert_eq!(lock.expired_everywhere_at(), at(2012));
    lock.extend(ttl(1000), at(500)).unwrap();
    assert_eq!(lock.expired_everywhere_at(), at(2512));
    lock.extend(ttl(100), at(600)).unwrap();
    assert_eq!(lock.expired_everywhere_at(), at(2512));
}

#[test]
fn extension_is_capped_at_max_hold() {
    let mut lock = held_lock_with(Timing::new(Drift::default()).max_hold(1500 * MS));
    assert_eq!(lock.valid_until(), at(VALIDITY));
    assert!(!lock.is_at_max_hold());
    let step = extend(&mut lock, at(900), [GRANTED, GRANTED]);
    assert_eq!(step, ExtensionStep::Extended(at(1500)));
    assert!(lock.is_at_max_hold());
    let loss = lock.extend(ttl(1000), at(1500)).unwrap_err();
    assert_eq!(loss.reason, LossReason::MaxHoldExceeded);
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::MaxHoldExceeded)));
}

#[test]
fn detached_or_released_lock_cannot_be_extended_or_lost() {
    let loss = Loss {
        reason: LossReason::Expired,
        release: NodeSet::EMPTY,
    };
    let mut detached = held_lock();
    detached.detach();
    assert!(!detached.is_valid(at(1)));
    assert_eq!(detached.finish(), None);
    assert_eq!(detached.on_late_response(2, GRANTED), LateResponse::Keep);
    assert_eq!(detached.extend(ttl(1000), at(1)), Err(loss));
    assert_eq!(detached.end(), Some(LockEnd::Detached));
    assert_eq!(detached.on_late_response(2, GRANTED), LateResponse::Keep);
    assert_eq!(detached.finish(), None);

    let mut released = held_lock();
    released.finish();
    assert_eq!(released.extend(ttl(1000), at(1)), Err(loss));
    assert_eq!(released.end(), Some(LockEnd::Released));
}

/// Returns a lock with a 500 ms grace period that nodes 0 and 1 extended at `at(100)`. Node 2 has
/// no key.
fn extended() -> (HeldLock, Extension) {
    let mut lock = held_lock_with(Timing::new(Drift::default()).grace(500 * MS));
    lock.on_late_response(2, HELD_BY_ANOTHER);
    let mut extension = lock.extend(ttl(1000), at(100)).unwrap();
    assert!(!extension.has_succeeded());
    let responses = [(2, NOT_HELD), (0, GRANTED), (1, GRANTED)];
    let step = respond(&mut lock, &mut extension, &responses, at(110));
    assert_eq!(step, ExtensionStep::Extended(at(100 + VALIDITY)));
    assert!(extension.has_succeeded());
    (lock, extension)
}

#[test]
fn restored_key_expires_with_others_and_does_not_count_as_vote() {
    let (mut lock, mut extension) = extended();
    let missing = extension.responses().missing_key();
    assert_eq!(missing, nodes([2]));
    let restore = KeyRestore {
        ticket: None,
        nodes: nodes([2]),
        ttl: ttl(1450),
    };
    assert_eq!(lock.restore_key(&mut extension, at(150)), Some(restore));
    assert_eq!(
        lock.restore_key(&mut extension, at(150)),
        None,
        "restore should only be sent once"
    );

    assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Keep);
    assert_eq!(lock.restore_key(&mut extension, at(160)), None);
    assert_eq!(lock.confirmed(), nodes([0, 1]));
    assert_eq!(lock.may_have_key(), nodes([0, 1, 2]));
    let mut next = lock.extend(ttl(1000), at(200)).unwrap();
    lock.on_extension_response(&mut next, 2, GRANTED, at(210));
    assert_eq!(
        lock.confirmed(),
        nodes([0, 1, 2]),
        "restored key should count in the next extension"
    );
}

#[test]
fn key_restored_by_short_extension_lasts_as_long_as_the_lock() {
    let mut lock = held_lock();
    lock.on_late_response(2, GRANTED);
    let mut extension = lock.extend(ttl(100), at(0)).unwrap();
    let responses = [(2, NOT_HELD), (0, GRANTED), (1, GRANTED)];
    respond(&mut lock, &mut extension, &responses, at(10));
    let restore = lock.restore_key(&mut extension, at(10)).unwrap();
    assert_eq!(restore.ttl, ttl(VALIDITY - 10));
}

#[test]
fn key_restored_after_release_is_cleaned_up() {
    let (mut lock, mut extension) = extended();
    lock.restore_key(&mut extension, at(150)).unwrap();
    assert_eq!(
        lock.finish(),
        Some(nodes([0, 1])),
        "a release could overtake the restore"
    );
    assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Release);
}

#[test]
fn next_extension_retries_unresponsive_node() {
    let (mut lock, mut extension) = extended();
    lock.restore_key(&mut extension, at(150)).unwrap();
    let mut next = lock.extend(ttl(1000), at(200)).unwrap();
    assert_eq!(next.asked(), nodes([0, 1, 2]));
    let responses = [(2, NOT_HELD), (0, GRANTED), (1, GRANTED)];
    respond(&mut lock, &mut next, &responses, at(210));
    assert!(
        lock.restore_key(&mut next, at(210)).is_some(),
        "restore should be retried in case the first was lost"
    );
    lock.extend(ttl(1000), at(300)).unwrap();
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])));
    for _ in 0..2 {
        assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Release);
    }
}

#[test]
fn key_is_only_restored_while_the_lock_is_held() {
    let (mut lock, mut extension) = extended();
    assert_eq!(lock.restore_key(&mut extension, at(100 + VALIDITY)), None);
    lock.finish();
    assert_eq!(lock.restore_key(&mut extension, at(150)), None);
}

#[test]
fn refused_multi_key_restore_may_leave_some_keys() {
    let (mut lock, mut extension) = extended();
    lock.nodes.possible.insert(2);
    assert!(lock.restore_key(&mut extension, at(120)).is_some());
    assert_eq!(lock.finish(), Some(nodes([0, 1])));
    assert_eq!(
        lock.on_late_response(2, HELD_BY_ANOTHER),
        LateResponse::Release
    );
}

/// Runs an extension at `at(100)` that fails because node 0 returns an error and node 2 has no key.
fn fail_to_extend(lock: &mut HeldLock) -> Extension {
    lock.on_late_response(2, HELD_BY_ANOTHER);
    let mut extension = lock.extend(ttl(1000), at(100)).unwrap();
    let step = respond(lock, &mut extension, &[(0, FAILED), (2, NOT_HELD)], at(110));
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Refused));
    extension
}

/// Restores the key on node 2 after a failed extension, then returns the lock and its next
/// extension.
fn restored_after_failure() -> (HeldLock, Extension) {
    let mut lock = held_lock();
    let mut extension = fail_to_extend(&mut lock);
    assert_eq!(lock.restore_key(&mut extension, at(110)), None);
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 1, GRANTED, at(110)),
        None
    );
    let restore = lock.restore_key(&mut extension, at(120)).unwrap();
    assert_eq!(restore.nodes, nodes([2]));
    lock.on_late_response(2, GRANTED);
    assert_eq!(lock.valid_until(), at(VALIDITY));
    let next = lock.extend(ttl(1000), at(200)).unwrap();
    (lock, next)
}

#[test]
fn key_restored_after_failed_extension_counts_in_next_extension() {
    let (mut lock, mut next) = restored_after_failure();
    let responses = [(0, FAILED), (1, GRANTED), (2, GRANTED)];
    let step = respond(&mut lock, &mut next, &responses, at(210));
    assert_eq!(step, ExtensionStep::Extended(at(200 + VALIDITY)));
    assert_eq!(lock.restored(), NodeSet::EMPTY);
}

/// With multiple resources, the node may have set some of the keys despite refusing.
#[test]
fn release_includes_node_that_refused_restore_after_failed_extension() {
    let mut lock = held_lock();
    let mut extension = fail_to_extend(&mut lock);
    lock.on_late_extension_response(&mut extension, 1, GRANTED, at(200 + VALIDITY));
    lock.restore_key(&mut extension, at(120)).unwrap();
    lock.on_late_response(2, HELD_BY_ANOTHER);
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])));
}

#[test]
fn restored_keys_do_not_undo_concurrent_reset() {
    let (mut lock, mut next) = restored_after_failure();
    let responses = [(2, GRANTED), (1, NOT_HELD), (0, FAILED)];
    respond(&mut lock, &mut next, &responses, at(210));
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::QuorumLost)));
    assert_eq!(lock.restore_key(&mut next, at(210)), None);
}

#[test]
fn nothing_is_restored_after_quorum_loss() {
    let mut lock = held_lock();
    let mut extension = fail_to_extend(&mut lock);
    let loss = lock.on_late_extension_response(&mut extension, 1, NOT_HELD, at(210));
    assert_eq!(loss.unwrap().reason, LossReason::QuorumLost);
    assert_eq!(lock.restore_key(&mut extension, at(120)), None);
}

#[test]
fn failed_adoption_restores_nothing() {
    for expiry in [None, Some(at(500))] {
        let timing = Timing::new(Drift::default());
        let mut lock = HeldLock::resume(quorum(3), timing, ttl(1000), at(0), expiry);
        let mut extension = fail_to_extend(&mut lock);
        lock.on_late_extension_response(&mut extension, 1, GRANTED, at(0));
        assert_eq!(lock.restore_key(&mut extension, at(120)), None);
    }
}

/// Resumes a single-node lease that is valid until `expiry`, and extends it with a one-second TTL.
fn resumed(timing: Timing, expiry: impl Into<Option<u64>>, now: u64) -> (HeldLock, ExtensionStep) {
    let expiry = expiry.into().map(at);
    let mut lock = HeldLock::resume(quorum(1), timing, ttl(1000), at(0), expiry);
    let mut extension = lock.extend(ttl(1000), at(0)).unwrap();
    let step = lock.on_extension_response(&mut extension, 0, GRANTED, at(now));
    (lock, step)
}

#[test]
fn resumed_lease_must_be_extended_before_it_expires() {
    assert_eq!(
        resumed(Timing::new(Drift::default()), 300, 299).1,
        ExtensionStep::Extended(at(VALIDITY))
    );
    let (lock, step) = resumed(Timing::new(Drift::default()), 300, 300);
    let loss = Loss {
        reason: LossReason::Expired,
        release: nodes([0]),
    };
    assert_eq!(step, ExtensionStep::Lost(loss));
    assert!(!lock.is_valid(at(299)));

    let (_, step) = resumed(Timing::new(Drift::default()), None, VALIDITY - 1);
    assert_eq!(step, ExtensionStep::Extended(at(VALIDITY)));
    let (lock, step) = resumed(Timing::new(Drift::default()), None, VALIDITY);
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::TooLate));
    assert_eq!(lock.end(), None, "the nodes may still have the key");
}

#[test]
fn lease_with_unknown_expiry_can_expire_once_adopted() {
    let (mut lock, _) = resumed(Timing::new(Drift::default()), None, 1);
    let mut extension = lock.extend(ttl(1000), at(900)).unwrap();
    lock.on_extension_response(&mut extension, 0, GRANTED, at(VALIDITY));
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::Expired)));
}

#[test]
fn resuming_a_lease_never_shortens_it() {
    for now in [1, VALIDITY, 4999] {
        let (_, step) = resumed(Timing::new(Drift::default()), 5000, now);
        assert_eq!(step, ExtensionStep::Extended(at(5000)));
    }
    let timing = Timing::new(Drift::default()).max_hold(1500 * MS);
    let (_, step) = resumed(timing, 5000, 1);
    assert_eq!(
        step,
        ExtensionStep::Extended(at(1500)),
        "the maximum hold time still applies"
    );
}

#[test]
fn stale_refusals_are_ignored_after_later_extension_succeeds() {
    let mut lock = held_lock();
    lock.on_late_response(2, GRANTED);
    let [mut first, mut second, mut third] =
        [100; 3].map(|millis| lock.extend(ttl(1000), at(millis)).unwrap());
    respond(
        &mut lock,
        &mut second,
        &[(1, GRANTED), (2, GRANTED)],
        at(102),
    );

    let refusals = [(0, NOT_HELD), (2, NOT_HELD)];
    let step = respond(&mut lock, &mut first, &refusals, at(103));
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Refused));
    // The refusals may be due to a reset, which restoring the keys would undo.
    assert_eq!(lock.restore_key(&mut first, at(103)), None);

    let step = respond(&mut lock, &mut third, &refusals, at(105));
    assert!(matches!(step, ExtensionStep::Lost(_)), "{step:?}");
}
