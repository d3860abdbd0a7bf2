//! A distant writer lets its lock expire while a nearby reader waits.
//!
//! The writer's keys begin to expire long before it receives the replies. If it counted its
//! validity from a reply, its guard would still be valid when the reader enters.

use std::time::Duration;

use redlock_core::Renewal;
use redlock_testkit::SimRandom;

use crate::harness::{Access, Checks, Fleet, MS, Recorder, SECOND, Scenario, index, seed_count};

#[test]
fn a_distant_writer_expires_before_a_reader_enters() {
    let scenario = Scenario {
        workload: run,
        faults: slow_replies,
        checks: Checks::All,
    };
    scenario.run(seed_count(20, 500));
}

/// A delay far above the drift allowance, which would otherwise hide the error.
fn slow_replies(random: &SimRandom) -> Duration {
    random.between(80 * MS, 200 * MS)
}

fn run(recorder: &Recorder, distance: fn(&SimRandom) -> Duration) {
    let sim = recorder.sim();
    let fleet = Fleet::on(sim, 1 + index(sim.random(), 5), MS);
    let distant = fleet
        .builder(distance(sim.random()))
        .ttl(3 * SECOND)
        .node_timeout(500 * MS)
        .renewal(Renewal::off())
        .build()
        .unwrap();
    sim.block_on(async {
        let writer = distant.rw_lock("r").write().await.unwrap();
        assert!(writer.is_valid());
        recorder.acquired_as(0, &writer, "r", Access::Write);
        let reader = fleet.process().rw_lock("r").read().await.unwrap();
        recorder.acquired_as(1, &reader, "r", Access::Read);
    });
}
