//! Model checks the smallest worlds that expose bugs in the protocol rules.
//!
//! Each world has its own test, so it can be explored individually in a few seconds.

use crate::{
    explore::explore,
    properties::{EXTENDED, HELD, HELD_IN_SEQUENCE, KEY_RESTORED, LATE_VOTE, MAJORITY_HAS_KEY},
    run_serially,
    world::{Data, THREE_NODES, TWO_NODES, World},
};

#[test]
fn two_nodes() {
    assert_properties(TWO_NODES, &[HELD, HELD_IN_SEQUENCE]);
}

#[test]
fn late_vote() {
    let world = THREE_NODES.with_one_client();
    assert_properties(world.named("3 nodes, one client"), &[HELD, LATE_VOTE]);
}

#[test]
#[ignore = "slow"]
fn lost_message() {
    let world = TWO_NODES.losses(1);
    assert_properties(world.named("2 nodes, loss"), &[HELD, HELD_IN_SEQUENCE]);
}

#[test]
#[ignore = "slow"]
fn short_extension() {
    let world = TWO_NODES.with_short_extension();
    assert_properties(world.named("2 nodes, short extension"), &[HELD]);
}

#[test]
#[ignore = "slow"]
fn grace() {
    let world = TWO_NODES.extensions(1, 3).grace(1);
    assert_properties(world.named("2 nodes, extension, grace"), &[HELD, EXTENDED]);
}

#[test]
#[ignore = "slow"]
fn maximum_hold_time() {
    let world = TWO_NODES.extensions(1, 3).max_hold(2);
    assert_properties(
        world.named("2 nodes, extension, maximum hold time"),
        &[HELD],
    );
}

#[test]
fn lost_key() {
    let world = TWO_NODES
        .with_one_client()
        .extensions(1, 2)
        .restarts(1, Data::Lost);
    assert_properties(
        world.named("2 nodes, one client, extension, restart with data loss"),
        &[HELD, EXTENDED, MAJORITY_HAS_KEY],
    );
}

#[test]
fn restored_key() {
    let world = THREE_NODES
        .with_one_client()
        .extensions(1, 2)
        .restarts(1, Data::Lost)
        .restoring_keys();
    assert_properties(
        world.named("3 nodes, one client, extension, restored keys"),
        &[HELD, EXTENDED, KEY_RESTORED, MAJORITY_HAS_KEY],
    );
}

#[test]
fn paused_node() {
    let world = THREE_NODES
        .with_one_client()
        .extensions(2, 0)
        .restarts(2, Data::Lost)
        .restoring_keys()
        .pausing();
    assert_properties(
        world.named("3 nodes, one client, 2 extensions, 2 restarts, pauses"),
        &[HELD, KEY_RESTORED, MAJORITY_HAS_KEY],
    );
}

fn assert_properties(world: World, expected: &'static [&'static str]) {
    let _serial = run_serially();
    explore("small world", &[(world, expected)]);
}
