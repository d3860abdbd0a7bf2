//! The limit for overload must not throttle an idle node that is only distant.

use std::time::Duration;

use redlock_core::{Redlock, RedlockBuilder};
use redlock_testkit::Network;

use crate::harness::{Fleet, Log, MS, SECOND};

#[test]
fn a_round_trip_that_varies_costs_no_rate() {
    check([MS, 100 * MS], |client| client.timeout(500 * MS));
}

#[test]
fn a_round_trip_that_rises_costs_hurried_callers_no_rate() {
    check([70 * MS; 2], |client| client.timeout(250 * MS));
}

#[test]
fn a_round_trip_that_rises_costs_short_locks_no_rate() {
    check([100 * MS; 2], |client| client.ttl(2 * SECOND));
}

#[test]
fn a_round_trip_that_rises_to_400_ms_costs_no_rate() {
    check([400 * MS; 2], |client| client);
}

/// Such callers are skipped in the admission queue, and must not keep later ones out.
#[test]
fn callers_with_time_for_only_one_round_trip_keep_their_rate() {
    check([400 * MS; 2], |client| client.timeout(500 * MS));
}

/// The round trip changes from 1 ms to this range, while 200 free locks a second are offered.
fn check(round_trip: [Duration; 2], settings: fn(RedlockBuilder) -> RedlockBuilder) {
    let fleet = Fleet::new(1, MS / 2);
    let redlock = settings(fleet.builder(Duration::ZERO)).build().unwrap();
    rate(&fleet, &redlock, 1);
    fleet.cluster.network(Network {
        min_latency: round_trip[0] / 2,
        max_latency: round_trip[1] / 2,
        ..Network::default()
    });
    let rate = rate(&fleet, &redlock, 20);
    println!("{round_trip:?}: {rate} a second");
    assert!(rate >= 180, "{rate} of {LOAD} a second");
}

/// How many calls a second succeed within this many seconds.
fn rate(fleet: &Fleet, redlock: &Redlock, seconds: u32) -> u32 {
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
