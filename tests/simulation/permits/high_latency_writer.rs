//! Verifies in the simulator that a high-latency writer's guard expires before a low-latency reader
//! acquires the lock.
//!
//! The TTL on the writer's keys starts running long before the replies arrive. If the writer
//! measured its validity from a reply, its guard would still be valid when the reader got the lock.

use std::time::Duration;

use redlock_core::Renewal;
use redlock_testkit::SimRandom;

use crate::harness::{Access, Checks, Fleet, MS, Recorder, SECOND, Scenario, index, seed_count};

#[test]
fn high_latency_writer_expires_before_reader_acquires() {
    let scenario = Scenario {
        workload: run,
        faults: slow_replies,
        checks: Checks::All,
    };
    scenario.run(seed_count(20, 500));
}

/// Returns a latency well above the drift allowance, which would otherwise mask the bug.
fn slow_replies(random: &SimRandom) -> Duration {
    random.between(80 * MS, 200 * MS)
}

fn run(recorder: &Recorder, extra_latency: fn(&SimRandom) -> Duration) {
    let sim = recorder.sim();
    let fleet = Fleet::on(sim, 1 + index(sim.random(), 5), MS);
    let high_latency = fleet
        .builder(extra_latency(sim.random()))
        .ttl(3 * SECOND)
        .node_timeout(500 * MS)
        .renewal(Renewal::off())
        .build()
        .unwrap();
    sim.block_on(async {
        let writer = high_latency.rw_lock("r").write().await.unwrap();
        assert!(writer.is_valid());
        recorder.acquired_as(0, &writer, "r", Access::Write);
        let reader = fleet.process().rw_lock("r").read().await.unwrap();
        recorder.acquired_as(1, &reader, "r", Access::Read);
    });
}
