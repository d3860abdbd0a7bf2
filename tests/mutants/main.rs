//! The simulation must detect each [`Mutant`]: a deliberate bug in the rules or in the driver.
//!
//! These tests are a separate program, because enabling a mutant affects the whole process.

#![allow(dead_code, reason = "only some parts of the simulation are used")]
#![expect(clippy::unwrap_used, reason = "a panic in a test is its failure")]

#[path = "../simulation/expect.rs"]
mod expect;
#[path = "../simulation/faults.rs"]
mod faults;
#[path = "../simulation/fencing/mod.rs"]
mod fencing;
#[path = "../simulation/fleet.rs"]
mod fleet;
#[path = "../simulation/holder.rs"]
mod holder;
#[path = "../simulation/holding/mod.rs"]
mod holding;
#[path = "../simulation/intercepted.rs"]
mod intercepted;
#[path = "../simulation/invariants.rs"]
mod invariants;
#[path = "../simulation/overload.rs"]
mod overload;
#[path = "../simulation/permits.rs"]
mod permits;
#[path = "../simulation/renewal.rs"]
mod renewal;
#[path = "../simulation/run.rs"]
mod run;
#[path = "../simulation/scenario.rs"]
mod scenario;
#[path = "../simulation/tokens.rs"]
mod tokens;
#[path = "../simulation/tracked_hold.rs"]
mod tracked_hold;
#[path = "../simulation/turns/mod.rs"]
mod turns;
#[path = "../simulation/waiting/mod.rs"]
mod waiting;
#[path = "../simulation/workload.rs"]
mod workload;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, PoisonError},
};

use holding::PROPERTIES;
use redlock_core::rules::Mutant;
use redlock_testkit::SimRandom;
use run::{RunOutcome, run};
use scenario::{BrokenAssumption, Scenario};

/// The simulation that detects a mutant. The string must appear in the reported violation.
enum MutantTest {
    Run(fn(&SimRandom) -> Scenario, &'static str),
    Properties,
    Renewal(&'static str),
    Waiting(&'static str),
    Turns(&'static str),
    Overload,
    Fencing,
}

impl MutantTest {
    fn of(mutant: Mutant) -> Self {
        match mutant {
            // This mutant needs data loss: otherwise, a valid lock never loses a vote.
            Mutant::LostQuorumIgnored => Self::Run(with_data_loss, "but the error was another one"),
            Mutant::LossSignalWithheld => Self::Run(with_data_loss, "was not reported in time"),
            Mutant::MinHoldIgnored => Self::Run(Scenario::valid, "within the minimum hold time"),
            Mutant::LossReportedEarly => {
                Self::Run(Scenario::with_loss_listeners, "was reported too early")
            }
            Mutant::DetachReportedAsLoss => {
                Self::Run(Scenario::with_loss_listeners, "but a loss was reported")
            }
            Mutant::MissingKeyCountsAsExtended
            | Mutant::RestoredKeyForgotten
            | Mutant::RenewedOnce
            | Mutant::ExtensionTimesOutEarly
            | Mutant::SuspendedClockNotRechecked => Self::Properties,
            Mutant::RenewalsOverlap => Self::Renewal("renewals"),
            Mutant::WaitsOnlyForNotifications => Self::Waiting("without an attempt"),
            Mutant::ResubscribeWithoutAttempt
            | Mutant::SubscribesAfterLastAttempt
            | Mutant::NotificationDuringAttemptDropped
            | Mutant::QueuePermitLeaked => Self::Waiting("no client tries to acquire"),
            Mutant::CleanupNotifiesWaiters => Self::Turns("attempts in"),
            Mutant::CleanupNeverNotifies | Mutant::TicketLeftBehind => Self::Turns("was not taken"),
            Mutant::TicketJumpsQueue => Self::Turns("times before a queued one"),
            Mutant::TimeoutBlamesNodes => Self::Turns("blames nodes"),
            Mutant::AttemptNotInherited => Self::Overload,
            Mutant::FenceNotConfirmed | Mutant::FenceConfirmedByHigherCounter => Self::Fencing,
            _ => Self::Run(Scenario::valid, ""),
        }
    }

    /// Returns the first seed with the expected violation, and the violation.
    fn detect(&self, seeds: u64) -> Option<(u64, String)> {
        match *self {
            Self::Run(scenario, kind) => {
                first_violation(seeds, |seed| run(seed, scenario, false), kind)
            }
            Self::Properties => first_violated_property(seeds),
            Self::Renewal(kind) => first_violation(seeds, |seed| renewal::run(seed, false), kind),
            Self::Turns(kind) => first_violation(seeds, |seed| turns::run(seed, false), kind),
            Self::Overload => Some((0, overload::check().err()?)),
            Self::Fencing => first_fencing_violation(seeds),
            Self::Waiting(kind) => first_violation(seeds, |seed| waiting::run(seed, false), kind),
        }
    }
}

fn with_data_loss(random: &SimRandom) -> Scenario {
    Scenario::broken(random, BrokenAssumption::NoDataLoss).without_node_checks()
}

fn first_violation(
    seeds: u64,
    run: impl Fn(u64) -> RunOutcome,
    kind: &str,
) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| {
        let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
        let violation = match outcome {
            Ok(outcome) => outcome.violation?,
            Err(_) => "a panic".to_owned(),
        };
        violation.contains(kind).then_some((seed, violation))
    })
}

fn first_violated_property(seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| {
        PROPERTIES.iter().find_map(|(name, check)| {
            Some((
                seed,
                format!("{name}: {}", property_violation(*check, seed)?),
            ))
        })
    })
}

fn property_violation(check: fn(u64) -> Result<(), String>, seed: u64) -> Option<String> {
    let result = catch_unwind(AssertUnwindSafe(|| check(seed)));
    result.unwrap_or_else(|_| Err("a panic".to_owned())).err()
}

fn first_fencing_violation(seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| {
        let outcome = fencing::run(seed, fencing::FenceCounters::Kept, false);
        let regression = (outcome.regressions > 0).then(|| "a fence regression".to_owned());
        Some((seed, outcome.violation.or(regression)?))
    })
}

/// Prints a line that the test harness does not capture.
fn print_uncaptured(line: std::fmt::Arguments<'_>) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{line}");
}

#[test]
#[ignore = "slow"]
fn the_simulation_detects_each_mutant() {
    let _guard = one_test_at_a_time();
    for (seeds, test) in [
        (1_000, MutantTest::Run(Scenario::valid, "")),
        (100, MutantTest::Properties),
        (100, MutantTest::Renewal("")),
        (1_000, MutantTest::Waiting("")),
        (1_000, MutantTest::Turns("")),
        (1, MutantTest::Overload),
        (1_000, MutantTest::Fencing),
    ] {
        assert_eq!(
            test.detect(seeds),
            None,
            "there is a violation without a mutant"
        );
    }
    print_uncaptured(format_args!(
        "\nmutant | after seeds | violation\n---|--:|---"
    ));
    let mut missed = Vec::new();
    for &mutant in Mutant::ALL
        .iter()
        .filter(|mutant| !Mutant::NODE.contains(mutant))
    {
        let test = MutantTest::of(mutant);
        if let MutantTest::Run(_, kind) = test {
            // Without the mutant, this scenario must not have the expected violation.
            assert!(kind.is_empty() || test.detect(1_000).is_none(), "{kind}");
        }
        Mutant::switch_on(Some(mutant));
        let detected = test.detect(SEEDS);
        Mutant::switch_on(None);
        match detected {
            Some((seed, violation)) => {
                let violation = violation.split(": MemoryNode").next().unwrap_or_default();
                print_uncaptured(format_args!("{mutant:?} | {} | {violation}", seed + 1));
            }
            None => missed.push(mutant),
        }
    }
    assert_eq!(missed, [], "not detected in {SEEDS} seeds");
}

#[test]
#[ignore = "slow"]
fn each_property_is_violated_by_a_mutant() {
    let _guard = one_test_at_a_time();
    for (name, check) in PROPERTIES {
        let mutant = match name {
            "survives failures of single nodes" => Mutant::RenewedOnce,
            "restores keys again" => Mutant::RenewedOnce,
            "leaves no restored keys" => Mutant::RestoredKeyForgotten,
            "counts only kept keys" => Mutant::MissingKeyCountsAsExtended,
            "ends at `max_hold` if forgotten" => Mutant::MaxHoldIgnored,
            "expires after a crash" => Mutant::GraceTrusted,
            "is kept for the minimum hold time" => Mutant::MinHoldIgnored,
            "can be handed to another client" => Mutant::DetachReportedAsLoss,
            "is renewed after each extension" => Mutant::RenewedOnce,
            "can be extended while renewed" => Mutant::ExtensionTimesOutEarly,
            "expires during a suspend" => Mutant::SuspendedClockNotRechecked,
            "is not renewed without its guard" => Mutant::RenewedAfterGuardDropped,
            "reports a lost quorum" => Mutant::LossSignalWithheld,
            other => panic!("no mutant violates the property {other:?}"),
        };
        Mutant::switch_on(Some(mutant));
        let violation = (0..50).find_map(|seed| property_violation(check, seed));
        Mutant::switch_on(None);
        assert!(
            violation.is_some(),
            "{mutant:?} does not violate the property {name:?}"
        );
    }
}

/// With the first bug, a client uses a permit that has expired. With the second one, half of the
/// votes are enough.
#[test]
#[ignore = "slow"]
fn surplus_holders_of_permits_are_detected() {
    let _guard = one_test_at_a_time();
    for mutant in [Mutant::ValidityFromFirstReply, Mutant::HalfIsQuorum] {
        Mutant::switch_on(Some(mutant));
        let semaphore = first_violation(10_000, |seed| permits::run_semaphore(seed, false), "hold");
        let writer = first_violation(2_000, |seed| permits::run_rw_lock(seed, false), "a writer");
        Mutant::switch_on(None);
        assert!(
            semaphore.is_some() && writer.is_some(),
            "{mutant:?}: {semaphore:?}, {writer:?}"
        );
    }
}

/// Mutants are switched on for the whole process, so tests must not run at the same time.
fn one_test_at_a_time() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of seeds in which a mutant must be detected.
const SEEDS: u64 = 5_000;
