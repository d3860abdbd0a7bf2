use super::*;
use crate::rules::{
    Drift, LateResponse, LockEnd, Timing,
    fixtures::{
        FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, VALIDITY, at, held_lock, held_lock_with,
        nodes, quorum, ttl,
    },
};

/// Reports these responses, and returns the last result.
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

/// Extends a lock with the responses of nodes 0 and 1.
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
fn the_new_validity_is_counted_from_the_start_of_the_extension() {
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
fn an_extension_with_a_short_ttl_does_not_shorten_the_lock() {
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
fn an_expired_lock_is_lost_instead_of_extended() {
    let mut lock = held_lock();
    let loss = Loss {
        reason: LossReason::Expired,
        release: nodes([0, 1]),
    };
    assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(loss));
    assert!(!lock.is_valid(at(0)));
    let reported_before = Loss {
        release: NodeSet::EMPTY,
        ..loss
    };
    assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(reported_before));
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
fn a_failed_extension_does_not_change_the_lock() {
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
fn lock_is_lost_immediately_when_a_majority_loses_its_key() {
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
        // The original reason for the loss is kept, although the lock has since expired.
        let reported_before = Loss {
            release: NodeSet::EMPTY,
            ..loss
        };
        assert_eq!(lock.extend(ttl(1000), at(VALIDITY)), Err(reported_before));
    }
}

#[test]
fn a_majority_without_the_key_is_also_noticed_after_the_extension_was_decided() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(0)).unwrap();
    lock.on_extension_timeout(&mut extension, at(1));
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 1, NOT_HELD),
        None
    );
    assert!(lock.is_valid(at(1)));
    let loss = Loss {
        reason: LossReason::QuorumLost,
        release: nodes([0, 1]),
    };
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 0, HELD_BY_ANOTHER),
        Some(loss)
    );
    assert!(!lock.is_valid(at(1)));
    let again = lock.on_late_extension_response(&mut extension, 2, NOT_HELD);
    assert_eq!(again, None, "a loss is reported once");
}

#[test]
fn overlapping_extensions_count_in_any_order() {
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
fn responses_after_the_end_are_ignored() {
    let responses = [(0, GRANTED), (1, GRANTED)];
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(200)).unwrap();
    lock.finish();
    assert_eq!(
        respond(&mut lock, &mut extension, &responses, at(300)),
        ExtensionStep::Ignored
    );
    assert!(!lock.is_valid(at(301)));
}

#[test]
fn late_responses_to_an_extension_show_which_nodes_have_the_key() {
    let mut lock = held_lock();
    let mut extension = lock.extend(ttl(1000), at(500)).unwrap();
    for (node, response) in [(1, NOT_HELD), (2, GRANTED), (0, FAILED)] {
        assert_eq!(
            lock.on_late_extension_response(&mut extension, node, response),
            None
        );
    }
    assert_eq!(lock.confirmed(), nodes([0, 2]));
    lock.finish();
    lock.on_late_extension_response(&mut extension, 1, GRANTED);
    assert_eq!(lock.confirmed(), nodes([0, 2]));
}

#[test]
fn an_extension_delays_the_time_at_which_the_key_has_expired_everywhere() {
    let mut lock = held_lock();
    assert_eq!(lock.expired_everywhere_at(), at(2012));
    lock.extend(ttl(1000), at(500)).unwrap();
    assert_eq!(lock.expired_everywhere_at(), at(2512));
    lock.extend(ttl(100), at(600)).unwrap();
    assert_eq!(lock.expired_everywhere_at(), at(2512));
}

#[test]
fn a_lock_cannot_be_extended_beyond_its_maximum_hold_time() {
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
fn a_detached_or_released_lock_cannot_be_extended_or_lost() {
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

/// A lock with a grace of 500 ms, extended at `at(100)` by nodes 0 and 1. Node 2 has no key.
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
fn a_restored_key_expires_with_the_others_and_is_no_vote() {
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
        "the node was asked"
    );

    assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Keep);
    assert_eq!(lock.confirmed(), nodes([0, 1]));
    assert_eq!(lock.may_have_key(), nodes([0, 1, 2]));
    let mut next = lock.extend(ttl(1000), at(200)).unwrap();
    lock.on_extension_response(&mut next, 2, GRANTED, at(210));
    assert_eq!(
        lock.confirmed(),
        nodes([0, 1, 2]),
        "the next extension is a vote"
    );
}

#[test]
fn a_key_that_is_restored_after_the_end_is_released() {
    let (mut lock, mut extension) = extended();
    lock.restore_key(&mut extension, at(150)).unwrap();
    assert_eq!(
        lock.finish(),
        Some(nodes([0, 1])),
        "a release could overtake the request"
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
        "the first may be lost"
    );
    lock.extend(ttl(1000), at(300)).unwrap();
    assert_eq!(lock.finish(), Some(nodes([0, 1, 2])));
    for _ in 0..2 {
        assert_eq!(lock.on_late_response(2, GRANTED), LateResponse::Release);
    }
}

#[test]
fn a_key_is_only_restored_while_the_lock_is_held() {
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

/// Extends a lock at `at(100)`. Node 0 has failed, and node 2 has no key.
fn fail_to_extend(lock: &mut HeldLock) -> Extension {
    lock.on_late_response(2, HELD_BY_ANOTHER);
    let mut extension = lock.extend(ttl(1000), at(100)).unwrap();
    let step = respond(lock, &mut extension, &[(0, FAILED), (2, NOT_HELD)], at(110));
    assert_eq!(step, ExtensionStep::Unchanged(RoundOutcome::Refused));
    extension
}

/// A lock whose key was restored on node 2 after a failed extension, and its next extension.
fn restored_after_a_failure() -> (HeldLock, Extension) {
    let mut lock = held_lock();
    let mut extension = fail_to_extend(&mut lock);
    assert_eq!(lock.restore_key(&mut extension, at(110)), None);
    assert_eq!(
        lock.on_late_extension_response(&mut extension, 1, GRANTED),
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
fn a_key_that_is_restored_after_a_failed_extension_counts_in_the_next() {
    let (mut lock, mut next) = restored_after_a_failure();
    let responses = [(0, FAILED), (1, GRANTED), (2, GRANTED)];
    let step = respond(&mut lock, &mut next, &responses, at(210));
    assert_eq!(step, ExtensionStep::Extended(at(200 + VALIDITY)));
    assert_eq!(lock.restored(), NodeSet::EMPTY);
}

#[test]
fn restored_keys_do_not_undo_a_reset_that_overlaps_an_extension() {
    let (mut lock, mut next) = restored_after_a_failure();
    let responses = [(2, GRANTED), (1, NOT_HELD), (0, FAILED)];
    respond(&mut lock, &mut next, &responses, at(210));
    assert_eq!(lock.end(), Some(LockEnd::Lost(LossReason::QuorumLost)));
    assert_eq!(lock.restore_key(&mut next, at(210)), None);
}

#[test]
fn nothing_is_restored_if_no_majority_can_have_the_key() {
    let mut lock = held_lock();
    let mut extension = fail_to_extend(&mut lock);
    let loss = lock.on_late_extension_response(&mut extension, 1, NOT_HELD);
    assert_eq!(loss.unwrap().reason, LossReason::QuorumLost);
    assert_eq!(lock.restore_key(&mut extension, at(120)), None);
}

#[test]
fn a_failed_adoption_restores_nothing() {
    for expiry in [None, Some(at(500))] {
        let timing = Timing::new(Drift::default());
        let mut lock = HeldLock::resume(quorum(3), timing, ttl(1000), at(0), expiry);
        let mut extension = fail_to_extend(&mut lock);
        lock.on_late_extension_response(&mut extension, 1, GRANTED);
        assert_eq!(lock.restore_key(&mut extension, at(120)), None);
    }
}

/// Resumes a lease that was valid until `expiry`, and extends it by a second on a single node.
fn resumed(timing: Timing, expiry: impl Into<Option<u64>>, now: u64) -> (HeldLock, ExtensionStep) {
    let expiry = expiry.into().map(at);
    let mut lock = HeldLock::resume(quorum(1), timing, ttl(1000), at(0), expiry);
    let mut extension = lock.extend(ttl(1000), at(0)).unwrap();
    let step = lock.on_extension_response(&mut extension, 0, GRANTED, at(now));
    (lock, step)
}

#[test]
fn a_resumed_lease_must_be_extended_before_it_expires() {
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
    assert_eq!(lock.end(), None, "the nodes may still have it");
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
fn after_a_success_the_refusals_of_an_earlier_extension_have_no_effect() {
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
    // If a reset has caused the refusals, restoring the keys would undo it.
    assert_eq!(lock.restore_key(&mut first, at(103)), None);

    let step = respond(&mut lock, &mut third, &refusals, at(105));
    assert!(matches!(step, ExtensionStep::Lost(_)), "{step:?}");
}
