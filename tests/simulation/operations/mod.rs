//! Verifies a plain lock's safety and liveness invariants by running random operations under random
//! faults in the simulator.

mod assertions;
mod cancel_safety;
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
fn invariants_hold_under_random_faults() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::valid,
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(5_000, 100_000));
    totals.assert_saw_all(&EXPECTED_EVENTS);
    // This event needs many consecutive split votes, so it only occurs in large runs.
    if totals.seeds >= 50_000 {
        totals.assert_saw("contended");
    }
}

/// `lost()` must complete before the lock expires, and `run` must not poll its closure afterward. A
/// process that's paused at the time must be notified as soon as it resumes.
#[test]
fn every_loss_is_reported_in_time() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_loss_listeners,
        checks: Checks::All,
    };
    // Most seeds never lose a lock, so the default seed count is too low.
    let totals = scenario.run(seed_count(2_000, 10_000).max(60));
    assert!(totals.count("loss") >= totals.seeds / 2);
    assert!(totals.count("body polled") >= totals.seeds);
}

/// Data loss can break mutual exclusion, but a client that learns that a majority of nodes has lost
/// its key must still report the loss immediately.
#[test]
fn quorum_loss_is_reported() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_data_loss,
        checks: Checks::Only(Kind::UnreportedLoss),
    };
    scenario.run(seed_count(2_000, 2_000));
}

#[test]
fn reordering_across_connections_leaves_no_keys() {
    let scenario = Scenario {
        workload: run,
        faults: Settings::with_multiple_connections,
        checks: Checks::All,
    };
    scenario.run(seed_count(1_000, 5_000));
}

#[test]
fn large_clock_jump_breaks_mutual_exclusion() {
    let faults =
        |random: &_| Settings::broken(random, BrokenAssumption::ClockJump).without_node_checks();
    assert_detected(Kind::TooManyHolders, faults);
    assert_detected(Kind::BodyOverlapsHolder, faults);
}

#[test]
fn data_loss_breaks_mutual_exclusion() {
    let faults =
        |random: &_| Settings::broken(random, BrokenAssumption::DataLoss).without_node_checks();
    assert_detected(Kind::TooManyHolders, faults);
}

#[test]
fn excessive_clock_drift_breaks_mutual_exclusion() {
    let faults = |random: &_| {
        Settings::broken(random, BrokenAssumption::ExcessiveDrift).without_node_checks()
    };
    assert_detected(Kind::TooManyHolders, faults);
}

#[test]
fn excessive_clock_drift_leaves_lock_valid_without_quorum() {
    let faults = |random: &_| Settings::broken(random, BrokenAssumption::ExcessiveDrift);
    assert_detected(Kind::ValidWithoutQuorum, faults);
}

#[test]
fn unreleased_keys_are_detected() {
    let faults = |random: &_| Settings::broken(random, BrokenAssumption::IgnoredRelease);
    assert_detected(Kind::Leftover, faults);
}

/// Asserts that faults that break a safety assumption trigger the given kind of violation.
#[track_caller]
fn assert_detected(kind: Kind, faults: fn(&SimRandom) -> Settings) {
    let scenario = Scenario {
        workload: run,
        faults,
        checks: Checks::Only(kind),
    };
    scenario.assert_finds_violation(500);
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
