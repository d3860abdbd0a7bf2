//! Model checks that fencing tokens are unique and monotonically increasing.
//!
//! This must hold even when every timing assumption fails, so the model has no clock: keys can
//! vanish at any point, and messages can be delayed arbitrarily.

mod events;
mod long_run;
mod state;
mod world;

use self::world::{
    AFTER_RAISE, CLAIMED, CONCURRENT, COUNTERS_MONOTONIC, Defect, HELD, HELD_IN_SEQUENCE,
    INCREASING, REQUIRED, RESTORED, THREE_NODES, UNIQUE, World,
};
use crate::{
    explore::{assert_violations, explore, print_header},
    run_serially,
};

/// Situations that must be reachable in every world.
const REACHABLE: &[&str] = &[HELD, HELD_IN_SEQUENCE, AFTER_RAISE, CONCURRENT];
/// Situations that must be reachable in every world with reservations.
const RESERVED: &[&str] = &[HELD, HELD_IN_SEQUENCE, AFTER_RAISE, CONCURRENT, CLAIMED];

/// Each defect, a world that exposes it, and the properties it violates.
const DEFECTS: &[(Defect, World, &[&str])] = &[
    (Defect::FenceRaisedForNonHolder, THREE_NODES, &[UNIQUE]),
    (
        Defect::FenceCounterLost,
        THREE_NODES,
        &[INCREASING, COUNTERS_MONOTONIC],
    ),
    (
        Defect::ClaimKeepsFenceCounter,
        TWO_RESERVING,
        &[UNIQUE, INCREASING],
    ),
];

const ONE_AHEAD: World = THREE_NODES.named("counters 1, 0, 0").counters(&[1, 0, 0]);
const ALL_DIFFERENT: World = THREE_NODES.named("counters 2, 1, 0").counters(&[2, 1, 0]);
const TWO_RESERVING: World = THREE_NODES
    .named("counters 1, 0, reservations")
    .counters(&[1, 0])
    .with_reservations();

/// These worlds are small enough to explore on every test run.
#[test]
fn fences_are_unique_and_increasing_in_a_small_world() {
    let _serial = run_serially();
    explore(
        "world with fences",
        &[(THREE_NODES, REACHABLE), (TWO_RESERVING, RESERVED)],
    );
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_if_all_counters_differ() {
    let _serial = run_serially();
    explore("world with fences", &[(ALL_DIFFERENT, REACHABLE)]);
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_with_duplicate_requests() {
    let _serial = run_serially();
    let world = ONE_AHEAD
        .with_duplicate_requests(3)
        .named("counters 1, 0, 0, duplicate requests, counters up to 3");
    explore("world with fences", &[(world, REACHABLE)]);
}

/// A release may leave a reservation for a waiter instead of deleting the key.
#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_with_reservations() {
    let _serial = run_serially();
    let duplicated = TWO_RESERVING.with_duplicate_requests(3);
    explore(
        "world with fences and reservations",
        &[
            (
                duplicated.named("counters 1, 0, duplicate requests, counters up to 3"),
                RESERVED,
            ),
            (THREE_NODES.with_reservations(), RESERVED),
        ],
    );
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_with_restored_keys() {
    let _serial = run_serially();
    let world = THREE_NODES
        .restores(2)
        .named("counters 0, 0, 0, restored keys");
    let found = &[HELD, HELD_IN_SEQUENCE, AFTER_RAISE, CONCURRENT, RESTORED];
    explore("world with fences", &[(world, found)]);
}

#[test]
#[ignore = "slow"]
fn each_fencing_defect_is_detected() {
    let _serial = run_serially();
    print_header("defect");
    for (defect, world, violated) in DEFECTS {
        assert_violations(
            &format!("{defect:?}"),
            &world.with_defect(*defect),
            violated,
        );
    }
    for property in REQUIRED {
        let is_violated = DEFECTS
            .iter()
            .any(|(.., violated)| violated.contains(property));
        assert!(is_violated, "no defect violates `{property}`");
    }
}
