//! Model checking of fencing tokens.
//!
//! Each lock must have a new and larger fence, even if every assumption about time is wrong. So
//! there is no clock: a key can disappear at any moment, and messages arrive at any time.

mod events;
mod state;
mod world;

use self::world::{
    AFTER_RAISE, CLAIMED, CONCURRENT, COUNTERS_GROW, Defect, HELD, HELD_IN_TURN, INCREASING,
    REQUIRED, RESTORED, THREE_NODES, UNIQUE, World,
};
use crate::{
    alone,
    explore::{check_symmetry, explore, find_violations, print_header},
};

/// Situations that must be reachable in every world.
const POSSIBLE: &[&str] = &[HELD, HELD_IN_TURN, AFTER_RAISE, CONCURRENT];
/// Situations that must be reachable in every world with reservations.
const RESERVED: &[&str] = &[HELD, HELD_IN_TURN, AFTER_RAISE, CONCURRENT, CLAIMED];

/// Each defect with a world in which it causes damage, and the properties that it violates.
const DEFECTS: &[(Defect, World, &[&str])] = &[
    (Defect::FenceRaisedForNonHolder, THREE_NODES, &[UNIQUE]),
    (
        Defect::FenceCounterLost,
        THREE_NODES,
        &[INCREASING, COUNTERS_GROW],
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

/// Small enough for every run of the tests.
#[test]
fn fences_are_unique_and_increasing_in_a_small_world() {
    let _alone = alone();
    explore(
        "world with fences",
        &[(THREE_NODES, POSSIBLE), (TWO_RESERVING, RESERVED)],
    );
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_in_every_world() {
    let _alone = alone();
    let two = THREE_NODES.counters(&[1, 0]);
    explore(
        "world with fences",
        &[
            (THREE_NODES, POSSIBLE),
            (ONE_AHEAD, POSSIBLE),
            (
                two.named("counters 1, 0, second attempt").attempts([2, 1]),
                POSSIBLE,
            ),
        ],
    );
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_if_all_counters_differ() {
    let _alone = alone();
    explore("world with fences", &[(ALL_DIFFERENT, POSSIBLE)]);
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_if_requests_are_repeated() {
    let _alone = alone();
    let world = ONE_AHEAD
        .with_repeated_requests(3)
        .named("counters 1, 0, 0, repeated requests, counters up to 3");
    explore("world with fences", &[(world, POSSIBLE)]);
}

/// A release may leave a reservation for a waiter instead of deleting the key.
#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_with_reservations() {
    let _alone = alone();
    let repeated = TWO_RESERVING.with_repeated_requests(3);
    explore(
        "world with fences and reservations",
        &[
            (
                repeated.named("counters 1, 0, repeated requests, counters up to 3"),
                RESERVED,
            ),
            (THREE_NODES.with_reservations(), RESERVED),
        ],
    );
}

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_with_restored_keys() {
    let _alone = alone();
    let world = THREE_NODES
        .restores(2)
        .named("counters 0, 0, 0, restored keys");
    let found = &[HELD, HELD_IN_TURN, AFTER_RAISE, CONCURRENT, RESTORED];
    explore("world with fences", &[(world, found)]);
}

#[test]
#[ignore = "takes minutes and gigabytes"]
fn fences_are_unique_and_increasing_in_larger_worlds() {
    let _alone = alone();
    let repeated = THREE_NODES.with_repeated_requests(3);
    explore(
        "larger world with fences",
        &[(
            repeated.named("counters 0, 0, 0, repeated requests, counters up to 3"),
            POSSIBLE,
        )],
    );
}

#[test]
#[ignore = "slow"]
fn each_defect_of_fencing_is_detected() {
    let _alone = alone();
    print_header("defect");
    for (defect, world, violated) in DEFECTS {
        find_violations(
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

#[test]
#[ignore = "slow"]
fn states_with_the_same_hash_are_equivalent() {
    let _alone = alone();
    check_symmetry(&[
        THREE_NODES.named("counters 1, 0").counters(&[1, 0]),
        TWO_RESERVING,
        THREE_NODES
            .named("counters 0, 0, 0, one client, second attempt")
            .attempts([2, 0]),
        ONE_AHEAD
            .named("counters 1, 0, 0, one client, repeated requests, counters up to 3")
            .attempts([1, 0])
            .with_repeated_requests(3),
    ]);
}
