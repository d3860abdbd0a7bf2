//! All operations of a plain lock in a random order, with all faults.

mod cancellation;
mod expect;
mod guard_usage;
mod invariants;
mod latency;
pub(crate) mod run;
mod token_log;
mod tracked_hold;
mod workload;

use redlock_testkit::SimRandom;

use self::run::run;
use crate::harness::{BrokenAssumption, Checks, Kind, Scenario, Settings, seed_count};

#[test]
fn seeds_violate_no_invariant() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::valid,
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(5_000, 100_000));
    totals.expect_events(&EXPECTED_EVENTS);
    // This event needs many consecutive split votes, so it only occurs in large runs.
    if totals.seeds >= 50_000 {
        totals.expect_any("contended");
    }
}

/// `lost()` must complete before the validity ends, and `run` must not poll its body afterwards. A
/// process that is paused at that moment must be notified as soon as it continues.
#[test]
fn every_loss_is_reported_in_time() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_loss_listeners,
        checks: Checks::All,
    };
    // Most seeds have no loss, so a few are not enough.
    let totals = scenario.run(seed_count(2_000, 10_000).max(60));
    assert!(totals.count("loss") >= totals.seeds / 2);
    assert!(totals.count("body polled") >= totals.seeds);
}

/// If nodes lose their data, two clients can hold a lock. But a client that learns that a majority
/// has lost its key must report the loss at once.
#[test]
fn a_lost_majority_is_reported() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_data_loss,
        checks: Checks::Only(Kind::UnreportedLoss),
    };
    scenario.run(seed_count(2_000, 2_000));
}

#[test]
fn several_connections_leave_no_keys() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_several_connections,
        checks: Checks::All,
    };
    scenario.run(seed_count(1_000, 5_000));
}

#[test]
fn a_large_clock_jump_causes_two_holders() {
    let faults =
        |random: &_| Settings::broken(random, BrokenAssumption::NoClockJumps).without_node_checks();
    assert_detected(Kind::TooManyHolders, faults);
    assert_detected(Kind::BodyBesideHolder, faults);
}

#[test]
fn lost_data_causes_two_holders() {
    let faults =
        |random: &_| Settings::broken(random, BrokenAssumption::NoDataLoss).without_node_checks();
    assert_detected(Kind::TooManyHolders, faults);
}

#[test]
fn too_much_clock_drift_causes_two_holders() {
    let faults =
        |random: &_| Settings::broken(random, BrokenAssumption::SmallDrift).without_node_checks();
    assert_detected(Kind::TooManyHolders, faults);
}

#[test]
fn too_much_clock_drift_is_detected_on_the_nodes() {
    let faults = |random: &_| Settings::broken(random, BrokenAssumption::SmallDrift);
    assert_detected(Kind::ValidWithoutQuorum, faults);
}

#[test]
fn keys_that_are_not_released_are_detected() {
    let faults = |random: &_| Settings::broken(random, BrokenAssumption::ReleasesAreExecuted);
    assert_detected(Kind::Leftover, faults);
}

/// Shows that a check can fail, with faults that break an assumption of the lock.
#[track_caller]
fn assert_detected(kind: Kind, faults: fn(&SimRandom) -> Settings) {
    let scenario = Scenario {
        workload: run,
        faults,
        checks: Checks::Only(kind),
    };
    scenario.expect_violation(500);
}

/// Events that must occur at least once in a thousand seeds.
const EXPECTED_EVENTS: [&str; 28] = [
    "acquired",
    "acquire cancelled",
    "adopted",
    "dropped",
    "extended",
    "extend cancelled",
    "kept",
    "lease released",
    "loss reported: expired",
    "loss reported: expired while renewing",
    "loss reported: held too long",
    "loss reported late after a pause",
    "lost: expired",
    "lost: held too long",
    "no loss reported",
    "not extended",
    "one more node",
    "panicked",
    "released",
    "release cancelled",
    "released too late",
    "renewed",
    "run",
    "run cancelled",
    "run for longer than a ttl",
    "run panicked",
    "timed out",
    "unavailable",
];
