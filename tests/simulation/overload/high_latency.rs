//! Verifies in the simulator that admission control doesn't mistake high latency for overload.

use std::time::Duration;

use redlock_core::{Redlock, RedlockBuilder};
use redlock_testkit::Network;

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
fn throughput_survives_latency_jitter() {
    assert_not_throttled([MS, 100 * MS], |client| client.timeout(500 * MS));
}

#[test]
fn throughput_survives_rising_latency_with_short_timeout() {
    assert_not_throttled([70 * MS; 2], |client| client.timeout(250 * MS));
}

#[test]
fn throughput_survives_rising_latency_with_short_ttl() {
    assert_not_throttled([100 * MS; 2], |client| client.ttl(2 * SECOND));
}

#[test]
fn throughput_survives_round_trip_rising_to_400_ms() {
    assert_not_throttled([400 * MS; 2], |client| client);
}

/// The admission queue skips callers that are short on time. They must not block later callers.
#[test]
fn throughput_survives_timeout_that_fits_only_one_round_trip() {
    assert_not_throttled([400 * MS; 2], |client| client.timeout(500 * MS));
}

/// Asserts that at least 90% of `LOAD` uncontended calls per second succeed after the round-trip
/// time rises from 1 ms to the given range.
fn assert_not_throttled(
    round_trip: [Duration; 2],
    configure: fn(RedlockBuilder) -> RedlockBuilder,
) {
    let fleet = Fleet::new(1, MS / 2);
    let redlock = configure(fleet.builder(Duration::ZERO)).build().unwrap();
    throughput(&fleet, &redlock, 1);
    fleet.cluster.network(Network {
        min_latency: round_trip[0] / 2,
        max_latency: round_trip[1] / 2,
        ..Network::default()
    });
    let throughput = throughput(&fleet, &redlock, 20);
    println!("{round_trip:?}: {throughput} locks/s");
    assert!(
        throughput >= 180,
        "only {throughput} of {LOAD} calls/s succeeded"
    );
}

/// Applies the load for `seconds` and returns the number of successful calls per second.
fn throughput(fleet: &Fleet, redlock: &Redlock, seconds: u32) -> u32 {
    let random = fleet.sim.random();
    let successes = Log::default();
    for _ in 0..LOAD * seconds {
        let lock = redlock.lock(random.next_u64().to_string());
        let successes = successes.clone();
        fleet.spawn(async move {
            if lock.await.is_ok() {
                successes.add(());
            }
        });
        fleet
            .sim
            .advance(random.between(Duration::ZERO, 2 * SECOND / LOAD));
    }
    u32::try_from(successes.len()).unwrap() / seconds
}

const LOAD: u32 = 200;
