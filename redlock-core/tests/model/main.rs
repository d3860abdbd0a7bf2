//! Model checking: explores every possible order of events in small worlds.
//!
//! Two clients use the rules that are shipped ([`Attempt`], [`HeldLock`] and [`Extension`]). Around
//! them are simulated nodes, a network that delays, loses and duplicates requests, and a clock.
//! Fencing tokens have worlds without a clock in [`fencing`]. `docs/design/model-checking.md`
//! explains the method and its limits.
//!
//! [`Attempt`]: redlock_core::rules::Attempt
//! [`HeldLock`]: redlock_core::rules::HeldLock
//! [`Extension`]: redlock_core::rules::Extension

mod client;
mod defects;
mod events;
mod explore;
mod fencing;
mod properties;
mod small_worlds;
mod state;
mod world;

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{
    explore::{check_symmetry, explore},
    properties::{
        ACQUIRE_REFUSED, CLAIMED, EXCLUSION, EXTENDED, EXTENSION_REFUSED, HELD, HELD_IN_TURN,
        KEY_RESTORED, LATE_VOTE, MAJORITY_HAS_KEY, NO_KEY_LEFT, REQUIRED, RESTORE_CLAIMS,
        RESTORE_REFUSED, RESTORED_KEY_VOTES, RETRIED,
    },
    world::{Data, THREE_NODES, TWO_NODES, World},
};

// Situations that must be reachable in the worlds with two and three nodes.
const TWO_RETRY: &[&str] = &[HELD, HELD_IN_TURN, RETRIED];
const TWO_EXTEND: &[&str] = &[HELD, HELD_IN_TURN, EXTENDED];
const THREE: &[&str] = &[HELD, HELD_IN_TURN, LATE_VOTE];
const THREE_EXTEND: &[&str] = &[HELD, HELD_IN_TURN, LATE_VOTE, EXTENDED];
const THREE_RESTORE: &[&str] = &[HELD, HELD_IN_TURN, LATE_VOTE, EXTENDED, KEY_RESTORED];

// Situations that must be reachable in the worlds with reservations.
const RESERVED: &[&str] = &[HELD, HELD_IN_TURN, CLAIMED, ACQUIRE_REFUSED];
const RESERVED_EXTEND: &[&str] = &[HELD, EXTENDED, CLAIMED, ACQUIRE_REFUSED, EXTENSION_REFUSED];
const RESERVED_RESTORE: &[&str] = &[
    HELD,
    KEY_RESTORED,
    CLAIMED,
    EXTENSION_REFUSED,
    RESTORE_CLAIMS,
    RESTORE_REFUSED,
];

/// Small enough for every run of the tests.
#[test]
fn the_rules_hold_in_a_small_world() {
    let _alone = alone();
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

#[test]
#[ignore = "slow"]
fn the_rules_hold_in_every_world() {
    let _alone = alone();
    let two = TWO_NODES;
    let three = THREE_NODES;
    explore(
        "world",
        &[
            (two.named("2 nodes, second attempt").attempts(2), TWO_RETRY),
            (
                two.named("2 nodes, 2 extensions").extensions(2, 5),
                TWO_EXTEND,
            ),
            (
                two.named("2 nodes, extension, each fault once")
                    .extensions(1, 3)
                    .each_fault_once(),
                TWO_EXTEND,
            ),
            (
                two.named("2 nodes, 2 extensions, grace, maximum hold time")
                    .extensions(2, 4)
                    .grace(1)
                    .max_hold(3),
                TWO_EXTEND,
            ),
            (three, THREE),
            (
                three.named("3 nodes, loss or delay").losses(1).delays(),
                THREE,
            ),
            (three.named("3 nodes, duplicate").duplicates(1), THREE),
            (
                three
                    .named("3 nodes, restart with data")
                    .restarts(1, Data::Kept),
                THREE,
            ),
            (three.named("3 nodes, crash of a client").crashes(1), THREE),
            (
                three
                    .named("3 nodes, extension, restored keys")
                    .extensions(1, 2)
                    .restoring_keys(),
                THREE_RESTORE,
            ),
        ],
    );
}

#[test]
#[ignore = "takes minutes and gigabytes"]
fn the_rules_hold_in_larger_worlds() {
    let _alone = alone();
    let two = TWO_NODES;
    let three = THREE_NODES;
    let extended = three.extensions(1, 2);
    let quarantine = three.restarts(2, Data::Lost).quarantine(1);
    explore(
        "larger world",
        &[
            (
                three.named("3 nodes, long extension").extensions(1, 3),
                THREE_EXTEND,
            ),
            (
                extended
                    .named("3 nodes, extension, loss or delay")
                    .losses(1)
                    .delays(),
                THREE_EXTEND,
            ),
            (
                three.named("3 nodes, each fault once").each_fault_once(),
                THREE,
            ),
            (
                three
                    .named("3 nodes, 2 losses or delays")
                    .losses(2)
                    .delays(),
                THREE,
            ),
            (
                World {
                    attempts: [2, 2],
                    ..two
                }
                .named("2 nodes, second attempts"),
                TWO_RETRY,
            ),
            (
                two.named("2 nodes, 3 extensions").extensions(3, 6),
                TWO_EXTEND,
            ),
            (
                quarantine.named("3 nodes, 2 restarts, quarantine"),
                &[HELD, HELD_IN_TURN, LATE_VOTE, MAJORITY_HAS_KEY],
            ),
        ],
    );
}

/// After a node has lost its data, a valid lock may lack a majority of keys until the client
/// restores the lost one. All other properties must still hold. In particular, no restored key may
/// be left behind, however late the requests arrive.
#[test]
#[ignore = "slow"]
fn restored_keys_are_not_left_behind() {
    const FOUND: &[&str] = &[HELD, LATE_VOTE, EXTENDED, KEY_RESTORED, MAJORITY_HAS_KEY];
    let _alone = alone();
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
                once.named("extension, requests in any order")
                    .in_any_order(),
                FOUND,
            ),
            (
                once.named("extension, loss or delay").losses(1).delays(),
                FOUND,
            ),
            (once.named("extension, duplicate").duplicates(1), FOUND),
            (
                twice
                    .named("2 extensions, requests in any order")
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

/// A bare majority has granted the lock, one of its nodes stops answering, and the key is restored
/// on the third. A majority must keep the key throughout.
#[test]
#[ignore = "slow"]
fn the_rules_hold_if_a_failed_extension_restores_a_key() {
    let _alone = alone();
    let world = THREE_NODES
        .with_one_client()
        .named("3 nodes, one client, 2 extensions, loss or delay")
        .extensions(2, 3)
        .losses(1)
        .delays()
        .restoring_keys();
    let found = &[HELD, LATE_VOTE, EXTENDED, KEY_RESTORED, RESTORED_KEY_VOTES];
    explore("world with restored keys", &[(world, found)]);
}

/// On a connection that the program has lent to a node, requests may not arrive in the order in
/// which they were sent.
#[test]
#[ignore = "slow"]
fn the_rules_hold_if_requests_arrive_in_any_order() {
    let _alone = alone();
    let three = THREE_NODES.in_any_order();
    explore(
        "world with requests in any order",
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
fn the_rules_hold_with_reservations() {
    let _alone = alone();
    let two = TWO_NODES.with_reservations();
    let three = THREE_NODES.with_reservations();
    // The clock stands still in this world, which keeps it small.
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

/// If nodes lose their data, two clients can hold the lock at once, unless the nodes do not vote
/// until every lost lock has expired.
#[test]
#[ignore = "slow"]
fn a_quarantine_protects_locks_on_nodes_without_persistence() {
    const SAFE: &[&str] = &[HELD, HELD_IN_TURN, MAJORITY_HAS_KEY];
    const SAFE_EXTEND: &[&str] = &[HELD, HELD_IN_TURN, EXTENDED, MAJORITY_HAS_KEY];
    let _alone = alone();
    let three = THREE_NODES.restarts(1, Data::Lost);
    let two = World {
        end: 3,
        ..TWO_NODES
    }
    .restarts(2, Data::Lost);
    let extended = two.extensions(1, 4);
    explore(
        "world with nodes that lose their data",
        &[
            (
                three.named("3 nodes, restart, quarantine").quarantine(1),
                &[HELD, HELD_IN_TURN, LATE_VOTE, MAJORITY_HAS_KEY],
            ),
            (
                two.named("2 nodes, 2 restarts, quarantine").quarantine(1),
                SAFE,
            ),
            (
                two.named("2 nodes, 2 restarts, no quarantine"),
                &[HELD, HELD_IN_TURN, MAJORITY_HAS_KEY, EXCLUSION],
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
                &[HELD, HELD_IN_TURN, EXTENDED, MAJORITY_HAS_KEY, EXCLUSION],
            ),
        ],
    );
}

/// The lock is only safe under certain assumptions. Breaking any of them must lead to a violation
/// that the model checker finds.
#[test]
#[ignore = "slow"]
fn broken_assumptions_cause_the_expected_damage() {
    let _alone = alone();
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
                    .named("3 nodes, restart without data")
                    .restarts(1, Data::Lost),
                &[EXCLUSION, MAJORITY_HAS_KEY],
            ),
            (
                one_client
                    .named("2 nodes, one client, extension, restart without data")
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

#[test]
#[ignore = "slow"]
fn states_with_the_same_hash_are_equivalent() {
    let _alone = alone();
    let two = TWO_NODES.with_one_client();
    let three = THREE_NODES.with_one_client();
    check_symmetry(&[
        TWO_NODES.named("2 nodes, duplicate").duplicates(1),
        TWO_NODES.named("2 nodes, loss or delay").losses(1).delays(),
        TWO_NODES.named("2 nodes, reservations").with_reservations(),
        two.named("2 nodes, one client, extension, each fault once")
            .extensions(1, 3)
            .each_fault_once(),
        three
            .named("3 nodes, one client, extension, loss or delay")
            .extensions(1, 2)
            .losses(1)
            .delays(),
        three
            .named("3 nodes, one client, extension, restored keys")
            .extensions(1, 2)
            .restarts(1, Data::Lost)
            .restoring_keys(),
        three
            .named("3 nodes, one client, loss, requests in any order")
            .losses(1)
            .in_any_order(),
        two.named("2 nodes, one client, extension, 2 restarts, quarantine")
            .extensions(1, 4)
            .restarts(2, Data::Lost)
            .quarantine(2),
    ]);
}

/// An exploration uses all processors and much memory, so only one test runs at a time.
fn alone() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}
