//! Model checks the protocol rules against every interleaving of events in small systems, called
//! worlds.
//!
//! Two clients run the production rules ([`Attempt`], [`HeldLock`] and [`Extension`]) against
//! simulated nodes, a clock, and a network that delays, drops and duplicates requests. Fencing
//! tokens have a separate, clockless model in [`fencing`]. See `docs/design/model-checking.md` for
//! the approach and its limitations.
//!
//! [`Attempt`]: redlock_core::rules::Attempt
//! [`HeldLock`]: redlock_core::rules::HeldLock
//! [`Extension`]: redlock_core::rules::Extension

mod client;
mod defects;
mod events;
mod explore;
mod fencing;
mod long_run;
mod properties;
mod small_worlds;
mod state;
mod world;

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{
    explore::explore,
    properties::{
        ACQUIRE_REFUSED, CLAIMED, EXTENDED, EXTENSION_REFUSED, HELD, HELD_IN_SEQUENCE,
        KEY_RESTORED, LATE_VOTE, MAJORITY_HAS_KEY, MUTUAL_EXCLUSION, NO_KEY_LEFT, REQUIRED,
        RESTORE_CLAIMS, RESTORE_REFUSED, RESTORED_KEY_VOTES, RETRIED,
    },
    world::{Data, THREE_NODES, TWO_NODES, World},
};

// Situations that must be reachable in the worlds with two and three nodes.
const TWO_RETRY: &[&str] = &[HELD, HELD_IN_SEQUENCE, RETRIED];
const TWO_EXTEND: &[&str] = &[HELD, HELD_IN_SEQUENCE, EXTENDED];
const THREE: &[&str] = &[HELD, HELD_IN_SEQUENCE, LATE_VOTE];
const THREE_EXTEND: &[&str] = &[HELD, HELD_IN_SEQUENCE, LATE_VOTE, EXTENDED];
const THREE_RESTORE: &[&str] = &[HELD, HELD_IN_SEQUENCE, LATE_VOTE, EXTENDED, KEY_RESTORED];

// Situations that must be reachable in the worlds with reservations.
const RESERVED: &[&str] = &[HELD, HELD_IN_SEQUENCE, CLAIMED, ACQUIRE_REFUSED];
const RESERVED_EXTEND: &[&str] = &[HELD, EXTENDED, CLAIMED, ACQUIRE_REFUSED, EXTENSION_REFUSED];
const RESERVED_RESTORE: &[&str] = &[
    HELD,
    KEY_RESTORED,
    CLAIMED,
    EXTENSION_REFUSED,
    RESTORE_CLAIMS,
    RESTORE_REFUSED,
];

/// These worlds are small enough to explore on every test run.
#[test]
fn invariants_hold_in_a_small_world() {
    let _serial = run_serially();
    explore(
        "world",
        &[
            (
                TWO_NODES.named("2 nodes, extension").extensions(1, 3),
                TWO_EXTEND,
            ),
            (
                TWO_NODES.named("2 nodes, reservations").with_reservations(),
                RESERVED,
            ),
        ],
    );
}

/// After a node loses its data, a valid lock may lack a quorum of keys until the client restores
/// the missing one. Every other invariant must still hold. In particular, a restored key must never
/// be left behind, no matter how late requests arrive.
#[test]
#[ignore = "slow"]
fn restored_keys_are_not_left_behind() {
    const FOUND: &[&str] = &[HELD, LATE_VOTE, EXTENDED, KEY_RESTORED, MAJORITY_HAS_KEY];
    let _serial = run_serially();
    let once = THREE_NODES
        .with_one_client()
        .restarts(1, Data::Lost)
        .restoring_keys();
    let twice = once.extensions(2, 3);
    let once = once.extensions(1, 2);
    explore(
        "world with restored keys",
        &[
            (
                once.named("extension, reordered requests").in_any_order(),
                FOUND,
            ),
            (
                once.named("extension, loss or delay").losses(1).delays(),
                FOUND,
            ),
            (
                twice
                    .named("2 extensions, early restores")
                    .restoring_early()
                    .in_any_order(),
                FOUND,
            ),
            (once.named("extension, duplicate").duplicates(1), FOUND),
            (
                twice
                    .named("2 extensions, reordered requests")
                    .in_any_order(),
                FOUND,
            ),
            (
                twice
                    .extensions(2, 4)
                    .named("2 extensions, quarantine")
                    .quarantine(2),
                FOUND,
            ),
        ],
    );
}

/// A bare quorum grants the lock, one of those nodes becomes unresponsive, and the key is restored
/// on the third node. A quorum must have the key throughout.
#[test]
#[ignore = "slow"]
fn invariants_hold_when_failed_extension_restores_key() {
    let _serial = run_serially();
    let world = THREE_NODES
        .with_one_client()
        .named("3 nodes, one client, 2 extensions, loss or delay")
        .extensions(2, 3)
        .losses(1)
        .delays()
        .restoring_keys();
    let found = &[HELD, LATE_VOTE, EXTENDED, KEY_RESTORED, RESTORED_KEY_VOTES];
    let early = world.named("the same, early restores").restoring_early();
    explore(
        "world with restored keys",
        &[(world, found), (early, found)],
    );
}

/// Requests can be reordered when the application supplies its own connection to a node.
#[test]
#[ignore = "slow"]
fn invariants_hold_with_reordered_requests() {
    let _serial = run_serially();
    let three = THREE_NODES.in_any_order();
    explore(
        "world with reordered requests",
        &[
            (three.named("3 nodes, two clients"), THREE),
            (
                three
                    .with_one_client()
                    .named("3 nodes, one client, 2 losses")
                    .losses(2),
                &[HELD, LATE_VOTE],
            ),
        ],
    );
}

/// A release may leave a reservation for a waiter instead of deleting the key.
#[test]
#[ignore = "slow"]
fn invariants_hold_with_reservations() {
    let _serial = run_serially();
    let two = TWO_NODES.with_reservations();
    let three = THREE_NODES.with_reservations();
    // Freeze the clock to keep the state space small.
    let restored = three.extensions(1, 0).losses(1).restoring_keys();
    explore(
        "world with reservations",
        &[
            (
                two.named("2 nodes, extension").extensions(1, 3),
                RESERVED_EXTEND,
            ),
            (
                two.named("2 nodes, loss or delay").losses(1).delays(),
                RESERVED,
            ),
            (two.named("2 nodes, duplicate").duplicates(1), RESERVED),
            (
                two.named("2 nodes, restart, quarantine")
                    .restarts(1, Data::Lost)
                    .quarantine(1),
                &[HELD, CLAIMED, ACQUIRE_REFUSED, MAJORITY_HAS_KEY],
            ),
            (World { end: 1, ..three }.named("3 nodes"), RESERVED),
            (
                restored.named("3 nodes, extension, loss, restored keys"),
                RESERVED_RESTORE,
            ),
        ],
    );
}

/// Data loss breaks mutual exclusion unless restarted nodes abstain from voting until every lock
/// they lost has expired.
#[test]
#[ignore = "slow"]
fn quarantine_preserves_mutual_exclusion_after_data_loss() {
    const SAFE: &[&str] = &[HELD, HELD_IN_SEQUENCE, MAJORITY_HAS_KEY];
    const SAFE_EXTEND: &[&str] = &[HELD, HELD_IN_SEQUENCE, EXTENDED, MAJORITY_HAS_KEY];
    let _serial = run_serially();
    let three = THREE_NODES.restarts(1, Data::Lost);
    let two = World {
        end: 3,
        ..TWO_NODES
    }
    .restarts(2, Data::Lost);
    let extended = two.extensions(1, 4);
    explore(
        "world with data loss",
        &[
            (
                three.named("3 nodes, restart, quarantine").quarantine(1),
                &[HELD, HELD_IN_SEQUENCE, LATE_VOTE, MAJORITY_HAS_KEY],
            ),
            (
                two.named("2 nodes, 2 restarts, quarantine").quarantine(1),
                SAFE,
            ),
            (
                two.named("2 nodes, 2 restarts, no quarantine"),
                &[HELD, HELD_IN_SEQUENCE, MAJORITY_HAS_KEY, MUTUAL_EXCLUSION],
            ),
            (
                extended
                    .named("2 nodes, extension, 2 restarts, quarantine")
                    .quarantine(2),
                SAFE_EXTEND,
            ),
            (
                extended
                    .named("2 nodes, extension, 2 restarts, short quarantine")
                    .quarantine(1),
                &[
                    HELD,
                    HELD_IN_SEQUENCE,
                    EXTENDED,
                    MAJORITY_HAS_KEY,
                    MUTUAL_EXCLUSION,
                ],
            ),
        ],
    );
}

/// Safety rests on a few assumptions. The model checker must find a violation when any of them is
/// broken.
#[test]
#[ignore = "slow"]
fn broken_assumptions_cause_expected_violations() {
    let _serial = run_serially();
    let one_client = TWO_NODES.with_one_client().extensions(1, 3);
    let strict = World {
        may_leave_keys: false,
        ..TWO_NODES
    };
    explore(
        "world with a broken assumption",
        &[
            (
                THREE_NODES
                    .named("3 nodes, restart with data loss")
                    .restarts(1, Data::Lost),
                &[MUTUAL_EXCLUSION, MAJORITY_HAS_KEY],
            ),
            (
                one_client
                    .named("2 nodes, one client, extension, restart with data loss")
                    .restarts(1, Data::Lost),
                &[MAJORITY_HAS_KEY],
            ),
            (
                TWO_NODES
                    .named("2 nodes, request that arrives after its release")
                    .losses(1)
                    .delays()
                    .in_any_order(),
                &[NO_KEY_LEFT],
            ),
            (
                strict
                    .named("2 nodes, duplicate that arrives after its release")
                    .duplicates(1),
                &[NO_KEY_LEFT],
            ),
        ],
    );
}

#[test]
#[ignore = "prints the properties that deliberate bugs must violate"]
fn print_properties() {
    for name in REQUIRED {
        println!("property: {name}");
    }
}

/// Runs tests one at a time, since each exploration uses every core and a lot of memory.
fn run_serially() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}
