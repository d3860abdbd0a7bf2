//! Model checks fencing tokens in the worlds that take too long for the gate. Only the long
//! verification run explores them.

use super::{ONE_AHEAD, REACHABLE, TWO_RESERVING, world::THREE_NODES};
use crate::{
    explore::{assert_symmetry, explore},
    run_serially,
};

#[test]
#[ignore = "slow"]
fn fences_are_unique_and_increasing_in_medium_worlds() {
    let _serial = run_serially();
    let two = THREE_NODES.counters(&[1, 0]);
    explore(
        "world with fences",
        &[
            (THREE_NODES, REACHABLE),
            (ONE_AHEAD, REACHABLE),
            (
                two.named("counters 1, 0, second attempt").attempts([2, 1]),
                REACHABLE,
            ),
        ],
    );
}

#[test]
#[ignore = "takes minutes and gigabytes"]
fn fences_are_unique_and_increasing_in_larger_worlds() {
    let _serial = run_serially();
    let duplicated = THREE_NODES.with_duplicate_requests(3);
    explore(
        "larger world with fences",
        &[(
            duplicated.named("counters 0, 0, 0, duplicate requests, counters up to 3"),
            REACHABLE,
        )],
    );
}

#[test]
#[ignore = "slow"]
fn states_with_the_same_hash_are_equivalent() {
    let _serial = run_serially();
    assert_symmetry(&[
        THREE_NODES.named("counters 1, 0").counters(&[1, 0]),
        TWO_RESERVING,
        THREE_NODES
            .named("counters 0, 0, 0, one client, second attempt")
            .attempts([2, 0]),
        ONE_AHEAD
            .named("counters 1, 0, 0, one client, duplicate requests, counters up to 3")
            .attempts([1, 0])
            .with_duplicate_requests(3),
    ]);
}
