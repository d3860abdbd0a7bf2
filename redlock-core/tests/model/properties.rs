//! The model's invariants and reachability properties.

use redlock_core::Moment;
use stateright::Property;

use crate::{
    state::{Operation, Phase, Response, Stage, State, UNIT, Violation, at, token},
    world::World,
};

pub(crate) const MUTUAL_EXCLUSION: &str = "no two clients hold the lock at once";
pub(crate) const MAJORITY_HAS_KEY: &str = "a valid lock has its key on a quorum of nodes";
pub(crate) const INVALID_AFTER_END: &str = "a released or lost lock is invalid";
pub(crate) const NO_KEY_LEFT: &str = "no key is left behind";
pub(crate) const VALID_WHEN_GRANTED: &str = "a lock is valid when it is granted";
pub(crate) const NEVER_SHORTENED: &str = "an extension never shortens the lock";
pub(crate) const NEVER_REVIVED: &str = "an invalid lock never becomes valid again";
pub(crate) const QUORUM_LOSS_DETECTED: &str =
    "a lock is lost as soon as a majority is known to have lost its key";
pub(crate) const NO_FALSE_LOSS: &str = "a lock is only lost before expiry if a node lost its data";
pub(crate) const LOSS_REPORTED: &str = "an expired lock is reported as lost";
pub(crate) const NOT_EXTENDED_AFTER_END: &str = "an expired lock is not extended";
pub(crate) const ONLY_KEYS_COUNT: &str = "only nodes with the key count toward an extension";
pub(crate) const NO_HIDDEN_LOSS: &str = "a key restored on a paused node does not hide a loss";
pub(crate) const MAX_HOLD: &str = "a lock is not held beyond its maximum hold time";

/// Invariants that must hold in every state.
pub(crate) const REQUIRED: &[&str] = &[
    MUTUAL_EXCLUSION,
    MAJORITY_HAS_KEY,
    INVALID_AFTER_END,
    NO_KEY_LEFT,
    VALID_WHEN_GRANTED,
    NEVER_SHORTENED,
    NEVER_REVIVED,
    QUORUM_LOSS_DETECTED,
    NO_FALSE_LOSS,
    LOSS_REPORTED,
    NOT_EXTENDED_AFTER_END,
    ONLY_KEYS_COUNT,
    NO_HIDDEN_LOSS,
    MAX_HOLD,
];

// Situations that must be reachable. Without these, a model that does nothing would satisfy the
// invariants vacuously.
pub(crate) const HELD: &str = "a client holds the lock";
pub(crate) const HELD_IN_SEQUENCE: &str = "the second client holds the lock after the first";
pub(crate) const EXTENDED: &str = "the lock is extended";
pub(crate) const RETRIED: &str = "the second attempt acquires the lock";
pub(crate) const LATE_VOTE: &str = "a late vote counts toward the lock";
pub(crate) const KEY_RESTORED: &str = "a lost key is restored";
pub(crate) const RESTORED_KEY_VOTES: &str =
    "a key restored by a failed extension counts toward the next one";
pub(crate) const CLAIMED: &str = "the second client holds the lock with a claimed reservation";
pub(crate) const ACQUIRE_REFUSED: &str = "a reserved node refuses an acquire";
pub(crate) const EXTENSION_REFUSED: &str = "a reserved node refuses an extension";
pub(crate) const RESTORE_CLAIMS: &str = "a holder restores its key on a reserved node";
pub(crate) const RESTORE_REFUSED: &str = "a reserved node refuses to restore a key";

pub(crate) fn all() -> Vec<Property<World>> {
    vec![
        Property::always(MUTUAL_EXCLUSION, |_, state: &State| {
            state.valid_lock(0).is_none() || state.valid_lock(1).is_none()
        }),
        Property::always(MAJORITY_HAS_KEY, |world: &World, state: &State| {
            (0..2).all(|client| majority_has_key(world, state, client))
        }),
        Property::always(INVALID_AFTER_END, |_, state: &State| {
            !state.ended_locks().any(|lock| lock.is_valid(at(state.now)))
        }),
        Property::always(NO_KEY_LEFT, |world: &World, state: &State| {
            !state.is_quiescent()
                || keys_may_be_left(world, state)
                || state.nodes.iter().all(|node| node.key.is_none())
        }),
        Property::always(VALID_WHEN_GRANTED, |_, state: &State| {
            state.violation != Some(Violation::GrantedTooLate)
        }),
        Property::always(NEVER_SHORTENED, |_, state: &State| {
            state.violation != Some(Violation::Shortened)
        }),
        Property::always(NEVER_REVIVED, |_, state: &State| {
            state.violation != Some(Violation::Revived)
        }),
        Property::always(QUORUM_LOSS_DETECTED, |_, state: &State| {
            state.violation != Some(Violation::LostMajorityIgnored)
        }),
        Property::always(NO_FALSE_LOSS, |_, state: &State| {
            state.violation != Some(Violation::FalseLoss)
        }),
        Property::always(LOSS_REPORTED, |_, state: &State| {
            state.violation != Some(Violation::LossNotReported)
        }),
        Property::always(NOT_EXTENDED_AFTER_END, |_, state: &State| {
            state.violation != Some(Violation::ExtendedAfterEnd)
        }),
        Property::always(ONLY_KEYS_COUNT, |_, state: &State| {
            state.violation != Some(Violation::MissingKeyCounted)
        }),
        Property::always(NO_HIDDEN_LOSS, |_, state: &State| {
            state.violation != Some(Violation::LossHidden)
        }),
        Property::always(MAX_HOLD, |world: &World, state: &State| {
            let limit = at(world.max_hold);
            world.max_hold == 0
                || first_lock_expiry(state).is_none_or(|valid_until| valid_until <= limit)
        }),
        Property::sometimes(HELD, |_, state: &State| state.valid_lock(0).is_some()),
        Property::sometimes(HELD_IN_SEQUENCE, |_, state: &State| {
            matches!(state.clients[0].phase, Phase::Holding { .. })
                && state.valid_lock(0).is_none()
                && state.valid_lock(1).is_some()
        }),
        Property::sometimes(EXTENDED, |world: &World, state: &State| {
            first_lock_expiry(state).is_some_and(|valid_until| valid_until > at(world.validity))
        }),
        Property::sometimes(RETRIED, |_, state: &State| {
            state.clients[0].attempts == 2 && state.valid_lock(0).is_some()
        }),
        Property::sometimes(LATE_VOTE, |world: &World, state: &State| {
            let majority = world.nodes / 2 + 1;
            state
                .valid_lock(0)
                .is_some_and(|lock| lock.confirmed().len() > majority)
        }),
        Property::sometimes(KEY_RESTORED, |_, state: &State| {
            let is_restored = state.calls.iter().any(|call| {
                matches!(call.operation, Operation::RestoreKey(_))
                    && call.stage == Stage::Responded(Response::Granted)
            });
            state.valid_lock(0).is_some() && is_restored
        }),
        Property::sometimes(RESTORED_KEY_VOTES, |_, state: &State| {
            let Phase::Holding {
                lock,
                extension: Some(running),
                ..
            } = &state.clients[0].phase
            else {
                return false;
            };
            let granted = running.extension.responses().granted();
            !lock.restored().intersection(granted).is_empty()
        }),
        Property::sometimes(CLAIMED, |_, state: &State| {
            let mut keys = state.nodes.iter().filter_map(|node| node.key);
            state.valid_lock(1).is_some() && keys.any(|key| key.is_claimed && key.token.client == 1)
        }),
        Property::sometimes(ACQUIRE_REFUSED, |_, state: &State| {
            refused_by_reservation(state).any(|operation| operation == Operation::Acquire)
        }),
        Property::sometimes(EXTENSION_REFUSED, |_, state: &State| {
            refused_by_reservation(state).any(|operation| operation == Operation::Extend)
        }),
        Property::sometimes(RESTORE_CLAIMS, |_, state: &State| {
            state.calls.iter().any(|call| {
                let key = state.nodes[usize::from(call.node)].key;
                matches!(call.operation, Operation::RestoreWithTicket(_))
                    && call.stage == Stage::Responded(Response::Granted)
                    && key.is_some_and(|key| key.is_claimed && key.token == call.token)
            })
        }),
        Property::sometimes(RESTORE_REFUSED, |_, state: &State| {
            refused_by_reservation(state)
                .any(|operation| matches!(operation, Operation::RestoreKey(_)))
        }),
    ]
}

/// Returns the operations with an in-flight refusal from a reserved node.
fn refused_by_reservation(state: &State) -> impl Iterator<Item = Operation> {
    let calls = state
        .calls
        .iter()
        .filter(|call| call.stage == Stage::Responded(Response::Reserved));
    calls.map(|call| call.operation)
}

/// Returns the expiry of client 0's first lock, which is always requested at time zero.
fn first_lock_expiry(state: &State) -> Option<Moment> {
    let lock = state
        .valid_lock(0)
        .filter(|_| state.clients[0].attempts == 1);
    lock.map(|lock| lock.valid_until())
}

/// Returns whether a majority of nodes will keep the key for as long as the client's lock is valid.
fn majority_has_key(world: &World, state: &State, client: usize) -> bool {
    let Some(lock) = state.valid_lock(client) else {
        return true;
    };
    let valid_until = lock.valid_until().since_origin().as_nanos() / UNIT.as_nanos();
    let needed_until = valid_until as u8 + world.grace;
    let token = world.stored_token(token(client, state.clients[client].attempts));
    let keys = state.nodes.iter().filter_map(|node| node.key);
    let keys = keys.filter(|key| key.token == token && key.expires_at >= needed_until);
    keys.count() > world.nodes / 2
}

/// Returns whether leftover keys are acceptable: a crashed client can't clean up, and a duplicate
/// request may arrive after the release.
fn keys_may_be_left(world: &World, state: &State) -> bool {
    world.may_leave_keys
        && (state.faults.crashes < world.faults.crashes
            || state.faults.duplicates < world.faults.duplicates)
}
