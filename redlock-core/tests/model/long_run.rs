//! Model checks the worlds that take too long for the gate. Only the long verification run explores
//! them.

use crate::{
    THREE, THREE_EXTEND, THREE_RESTORE, TWO_EXTEND, TWO_RETRY,
    explore::{assert_symmetry, explore},
    properties::{HELD, HELD_IN_SEQUENCE, LATE_VOTE, MAJORITY_HAS_KEY},
    run_serially,
    world::{Data, THREE_NODES, TWO_NODES, World},
};

#[test]
#[ignore = "slow"]
fn invariants_hold_in_medium_worlds() {
    let _serial = run_serially();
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
            (three.named("3 nodes, client crash").crashes(1), THREE),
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
fn invariants_hold_in_larger_worlds() {
    let _serial = run_serially();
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
                &[HELD, HELD_IN_SEQUENCE, LATE_VOTE, MAJORITY_HAS_KEY],
            ),
        ],
    );
}

#[test]
#[ignore = "slow"]
fn states_with_the_same_hash_are_equivalent() {
    let _serial = run_serially();
    let two = TWO_NODES.with_one_client();
    let three = THREE_NODES.with_one_client();
    assert_symmetry(&[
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
            .named("3 nodes, one client, loss, reordered requests")
            .losses(1)
            .in_any_order(),
        two.named("2 nodes, one client, extension, 2 restarts, quarantine")
            .extensions(1, 4)
            .restarts(2, Data::Lost)
            .quarantine(2),
    ]);
}
