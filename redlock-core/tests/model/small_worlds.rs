//! The smallest worlds in which a broken rule causes damage.
//!
//! Each has a test of its own, so that it can be explored alone in a few seconds.

use crate::{
    alone,
    explore::explore,
    properties::{EXTENDED, HELD, HELD_IN_TURN, KEY_RESTORED, LATE_VOTE, MAJORITY_HAS_KEY},
    world::{Data, THREE_NODES, TWO_NODES, World},
};

#[test]
fn two_nodes() {
    check(TWO_NODES, &[HELD, HELD_IN_TURN]);
}

#[test]
fn late_vote() {
    let world = THREE_NODES.with_one_client();
    check(world.named("3 nodes, one client"), &[HELD, LATE_VOTE]);
}

#[test]
#[ignore = "slow"]
fn lost_message() {
    let world = TWO_NODES.losses(1);
    check(world.named("2 nodes, loss"), &[HELD, HELD_IN_TURN]);
}

#[test]
#[ignore = "slow"]
fn short_extension() {
    let world = TWO_NODES.with_a_short_extension();
    check(world.named("2 nodes, short extension"), &[HELD]);
}

#[test]
#[ignore = "slow"]
fn grace() {
    let world = TWO_NODES.extensions(1, 3).grace(1);
    check(world.named("2 nodes, extension, grace"), &[HELD, EXTENDED]);
}

#[test]
#[ignore = "slow"]
fn maximum_hold_time() {
    let world = TWO_NODES.extensions(1, 3).max_hold(2);
    check(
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
    check(
        world.named("2 nodes, one client, extension, restart without data"),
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
    check(
        world.named("3 nodes, one client, extension, restored keys"),
        &[HELD, EXTENDED, KEY_RESTORED, MAJORITY_HAS_KEY],
    );
}

fn check(world: World, expected: &'static [&'static str]) {
    let _alone = alone();
    explore("small world", &[(world, expected)]);
}
