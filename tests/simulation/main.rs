//! The lock in a simulation: virtual time, an unreliable network, and nodes and clients that fail.
//!
//! Each run depends only on its seed. By default, a test runs a few seeds. These variables change
//! that:
//!
//! * `SIM_SEEDS=gate` runs enough seeds to catch every mutant, with a margin.
//! * `SIM_SEEDS=all` runs up to 100,000 seeds, depending on the test. Use the profile `proofs`.
//! * `SIM_SEEDS=n` runs `n` seeds.
//! * `SEED=n` runs one seed and prints its log.

#![expect(clippy::unwrap_used, reason = "a panic in a test is its failure")]

mod fencing;
mod harness;
mod holding;
mod operations;
mod overload;
mod permits;
mod quarantine;
mod rollouts;
mod sets;
mod waiting;

use std::{
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use harness::settings::{BrokenAssumption, Scenario};
use holding::properties::PROPERTIES;
use operations::run::{RunOutcome, run};
use operations::tracked_hold::LossTimings;
use redlock_testkit::SimRandom;

/// A filter that selects a test, and the function that runs one of its seeds.
type SeedTest = (&'static str, fn(u64, bool) -> RunOutcome);

fn run_valid(seed: u64, verbose: bool) -> RunOutcome {
    run(seed, Scenario::valid, verbose)
}

/// Runs one seed. The error contains a command that repeats the run.
fn run_seed(seed: u64, (filter, run): SeedTest) -> Result<RunOutcome, String> {
    let explain = |what: &str| {
        format!(
            "{what}\nreplay: SEED={seed} cargo test -p redlocks-tests --no-default-features --test simulation {filter} -- --nocapture"
        )
    };
    match catch_unwind(AssertUnwindSafe(|| run(seed, false))) {
        Ok(RunOutcome {
            violation: Some(violation),
            ..
        }) => Err(explain(&format!("seed {seed}: {violation}"))),
        Ok(outcome) => Ok(outcome),
        Err(_) => Err(explain(&format!("seed {seed}: a panic, see above"))),
    }
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|error| panic!("{name}={text} is not a number: {error}")),
    )
}

/// The number of seeds that a test runs, given those for `SIM_SEEDS=gate` and `SIM_SEEDS=all`.
fn seed_count(gate: u64, all: u64) -> u64 {
    match std::env::var("SIM_SEEDS").as_deref() {
        Ok("gate") => gate,
        Ok("all") => all,
        _ => number_from_environment("SIM_SEEDS").unwrap_or(FEW_SEEDS),
    }
}

/// Prints a line that the test harness does not capture.
fn print_uncaptured(line: fmt::Arguments<'_>) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{line}");
}

#[test]
fn seeds_violate_no_invariant() {
    let seeds = seed_count(5_000, 100_000);
    let Some(totals) = run_seeds(seeds, ("seeds", run_valid)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&EXPECTED_EVENTS);
    // This event needs many consecutive split votes, so it only occurs in large runs.
    if seeds >= 50_000 {
        totals.expect_events(&["contended"]);
    }
}

/// `lost()` must complete before the validity ends, and `run` must not poll its body afterwards. A
/// process that is paused at that moment must be notified as soon as it continues.
#[test]
fn every_loss_is_reported_in_time() {
    // Most seeds have no loss, so a few are not enough.
    let seeds = seed_count(2_000, 10_000).max(60);
    let run = |seed, verbose| run(seed, Scenario::with_loss_listeners, verbose);
    let Some(totals) = run_seeds(seeds, ("every_loss", run)) else {
        return;
    };
    let LossTimings {
        losses,
        margin,
        body_polls,
    } = totals.loss_timings;
    print_uncaptured(format_args!(
        "{seeds} seeds, {losses} losses, reported at least {margin:?} before the end, {body_polls} polls of bodies"
    ));
    assert!(
        losses >= seeds / 2 && body_polls >= seeds,
        "too few losses or polls"
    );
}

/// If nodes lose their data, two clients can hold a lock. But a client that learns that a majority
/// has lost its key must report the loss at once.
#[test]
fn a_lost_majority_is_reported() {
    let run = |seed, verbose| {
        let mut outcome = run(seed, Scenario::with_data_loss, verbose);
        outcome.violation = outcome.violation.filter(|violation| {
            violation.contains("but the error was another one")
                || violation.contains("was not reported in time")
        });
        outcome
    };
    run_seeds(seed_count(2_000, 2_000), ("a_lost_majority", run));
}

#[test]
fn a_lock_that_renews_itself_is_not_lost() {
    let seeds = seed_count(200, 2_000);
    let Some(totals) = run_seeds(seeds, ("renews_itself", holding::renewal::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
}

#[test]
fn several_connections_leave_no_keys() {
    let seeds = seed_count(1_000, 5_000);
    let run = |seed, verbose| run(seed, Scenario::with_several_connections, verbose);
    run_seeds(seeds, ("several_connections", run));
}

/// Waiting tasks must acquire the lock at most some round trips after it is free, even if
/// notifications are lost. No task may wait for longer than its timeout.
#[test]
fn waiters_acquire_in_time_and_in_order() {
    let seeds = seed_count(2_000, 10_000);
    let Some(totals) = run_seeds(seeds, ("waiters_acquire", waiting::wakeups::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&EXPECTED_EVENTS_OF_WAITERS);
}

/// A free lock is taken within a few round trips, no process gets it more than twice before a
/// queued one, and no error blames nodes that answer in time.
#[test]
fn processes_take_turns() {
    let seeds = seed_count(2_000, 5_000);
    let Some(totals) = run_seeds(seeds, ("take_turns", waiting::turns::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&waiting::turns::EXPECTED_EVENTS);
}

/// Waiters with and without notifications, and with different settings, are all served.
#[test]
fn clients_of_different_kinds_are_served() {
    let seeds = seed_count(300, 3_000);
    let Some(totals) = run_seeds(seeds, ("different_kinds", waiting::mixed_clients::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&waiting::mixed_clients::EXPECTED_EVENTS);
}

/// A waiter that has died or given up leaves no permit unused for more than a few seconds.
#[test]
fn permits_do_not_idle_behind_waiters() {
    let seeds = seed_count(500, 5_000);
    let Some(totals) = run_seeds(seeds, ("do_not_idle", permits::abandoned_waits::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&permits::abandoned_waits::EXPECTED_EVENTS);
}

/// At any time, a resource has at most one holder, alone or in a set. Tasks that wait for
/// overlapping sets must not block each other forever.
#[test]
fn overlapping_sets_are_exclusive_and_never_deadlock() {
    let seeds = seed_count(1_000, 2_000);
    let Some(totals) = run_seeds(seeds, ("overlapping_sets", sets::run)) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&sets::EXPECTED_EVENTS);
}

#[test]
fn lost_data_gives_a_resource_of_a_set_two_holders() {
    let found = (0..500).any(|seed| {
        let violation = sets::run_with(seed, sets::Persistence::Off, false).violation;
        violation.is_some_and(|violation| violation.contains(TWO_HOLDERS))
    });
    assert!(found);
}

/// There are never more holders than permits, and every client gets one in the end.
#[test]
fn semaphores_have_no_surplus_holders() {
    check_permits(
        seed_count(30, 30),
        ("semaphores", permits::capacity::run_semaphore),
    );
}

#[test]
#[ignore = "slow"]
fn semaphores_have_no_surplus_holders_in_many_seeds() {
    check_permits(
        seed_count(6_000, 100_000),
        ("semaphores", permits::capacity::run_semaphore),
    );
}

/// A writer is always alone, and neither readers nor writers starve.
#[test]
fn writers_are_alone() {
    check_permits(
        seed_count(30, 30),
        ("writers", permits::capacity::run_rw_lock),
    );
}

#[test]
#[ignore = "slow"]
fn writers_are_alone_in_many_seeds() {
    check_permits(
        seed_count(2_000, 100_000),
        ("writers", permits::capacity::run_rw_lock),
    );
}

fn check_permits(seeds: u64, test: SeedTest) {
    let Some(totals) = run_seeds(seeds, test) else {
        return;
    };
    print_uncaptured(format_args!("{totals}"));
    totals.expect_events(&permits::capacity::EXPECTED_EVENTS);
}

#[test]
fn votes_for_different_permits_cause_surplus_holders() {
    use permits::capacity::{Shared, Votes};
    // Waiters read a permit before they try it, so only about one seed in 200 shows the bug.
    let found = (0..2_000).any(|seed| {
        let outcome = permits::capacity::run(seed, Shared::Semaphore, Votes::ForAnyPermit, false);
        outcome
            .violation
            .is_some_and(|violation| violation.contains("permits"))
    });
    assert!(found);
}

/// The sums over all seeds of a test.
struct Totals {
    seeds: u64,
    steps: u64,
    took: Duration,
    coverage: BTreeMap<&'static str, u64>,
    loss_timings: LossTimings,
}

impl Totals {
    /// Checks that all events have occurred, if there were enough seeds.
    fn expect_events(&self, events: &[&'static str]) {
        if self.seeds >= 1000 {
            for event in events {
                assert!(
                    self.coverage.contains_key(event),
                    "{event:?} has not occurred"
                );
            }
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seeds,
            steps,
            took,
            coverage,
            ..
        } = self;
        let rate = *seeds as f64 / took.as_secs_f64();
        write!(
            f,
            "{seeds} seeds, {steps} steps in {took:.1?}: {rate:.0} seeds/s\n{coverage:#?}"
        )
    }
}

/// Runs all seeds, and panics if one fails. With `SEED`, runs only that one, prints its log and
/// returns `None`.
fn run_seeds(seeds: u64, test: SeedTest) -> Option<Totals> {
    if let Some(seed) = number_from_environment("SEED") {
        let outcome = test.1(seed, true);
        for line in &outcome.log {
            print_uncaptured(format_args!("{line}"));
        }
        assert_eq!(outcome.violation, None);
        return None;
    }
    let start = Instant::now();
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let failures = Mutex::new(Vec::new());
    let sums = Mutex::new((0, BTreeMap::new(), LossTimings::default()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds {
                        break;
                    }
                    match run_seed(seed, test) {
                        Ok(outcome) => {
                            let (steps, coverage, loss_timings) = &mut *sums.lock().unwrap();
                            *steps += outcome.steps;
                            for (event, count) in outcome.coverage {
                                *coverage.entry(event).or_default() += count;
                            }
                            *loss_timings = loss_timings.and(outcome.loss_timings);
                        }
                        Err(failure) => {
                            let mut failures = failures.lock().unwrap();
                            failures.push(failure);
                            stop.store(failures.len() >= MOST_FAILURES, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let (steps, coverage, loss_timings) = sums.into_inner().unwrap();
    Some(Totals {
        seeds,
        steps,
        took: start.elapsed(),
        coverage,
        loss_timings,
    })
}

#[test]
fn held_locks_have_the_expected_properties() {
    let mut failures = Vec::new();
    for (name, check) in PROPERTIES {
        let failure = (0..seed_count(100, 200)).find_map(|seed| {
            let result = catch_unwind(|| check(seed));
            let result = result.unwrap_or_else(|_| Err("a panic, see above".to_owned()));
            let violation = result.err()?;
            Some(format!("{name}: {violation} (seed {seed})"))
        });
        failures.extend(failure);
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "prints the properties that deliberate bugs must violate"]
fn print_properties() {
    for (name, _) in PROPERTIES {
        println!("property: {name}");
    }
}

#[test]
#[ignore = "slow"]
fn a_seed_always_gives_the_same_run() {
    let seeds = seed_count(50, 100);
    for run in [run_valid, waiting::wakeups::run, sets::run] {
        for seed in 0..seeds {
            let first = run(seed, false);
            let second = run(seed, true);
            assert_eq!(first.hash, second.hash, "seed {seed}");
            assert_eq!(first.steps, second.steps, "seed {seed}");
        }
    }
}

/// Memory addresses and hash map seeds differ between processes, and must not affect a run.
#[test]
fn a_seed_gives_the_same_run_in_another_process() {
    let hashes: Vec<String> = (0..seed_count(20, 50))
        .flat_map(|seed| [run_valid(seed, false), waiting::wakeups::run(seed, false)])
        .map(|outcome| outcome.hash.to_string())
        .collect();
    let hashes = hashes.join(" ");
    if std::env::var_os(PRINT_HASHES).is_some() {
        println!("hashes: {hashes}");
        return;
    }
    let name = "a_seed_gives_the_same_run_in_another_process";
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(PRINT_HASHES, "1")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains(&format!("hashes: {hashes}\n")), "{output}");
}

/// Whether one of 500 seeds has this violation.
fn is_detected(scenario: fn(&SimRandom) -> Scenario, violation: &str) -> bool {
    (0..500).any(|seed| {
        let found = run(seed, scenario, false).violation;
        found.is_some_and(|found| found.contains(violation))
    })
}

// The following tests show that the invariants can fail: each breaks an assumption of the lock and
// expects a violation.

#[test]
fn a_large_clock_jump_causes_two_holders() {
    let scenario =
        |random: &_| Scenario::broken(random, BrokenAssumption::NoClockJumps).without_node_checks();
    assert!(is_detected(scenario, TWO_HOLDERS));
    assert!(is_detected(scenario, "runs its body while"));
}

#[test]
fn lost_data_causes_two_holders() {
    assert!(is_detected(Scenario::with_data_loss, TWO_HOLDERS));
}

#[test]
fn too_much_clock_drift_causes_two_holders() {
    let scenario =
        |random: &_| Scenario::broken(random, BrokenAssumption::SmallDrift).without_node_checks();
    assert!(is_detected(scenario, TWO_HOLDERS));
}

#[test]
fn too_much_clock_drift_is_detected_on_the_nodes() {
    let scenario = |random: &_| Scenario::broken(random, BrokenAssumption::SmallDrift);
    assert!(is_detected(scenario, "for longer than a quorum"));
}

#[test]
fn keys_that_are_not_released_are_detected() {
    let scenario = |random: &_| Scenario::broken(random, BrokenAssumption::ReleasesAreCarriedOut);
    assert!(is_detected(scenario, "an orphan"));
}

const PRINT_HASHES: &str = "SIM_PRINT_HASHES";
const TWO_HOLDERS: &str = "at the same time";
const FEW_SEEDS: u64 = 10;
const THREADS: usize = 2;
const MOST_FAILURES: usize = 5;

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

/// Events that must occur in the simulation of waiting tasks.
const EXPECTED_EVENTS_OF_WAITERS: [&str; 10] = [
    "acquired",
    "cancelled",
    "cancelled when woken",
    "dropped",
    "forgotten",
    "frozen",
    "held too long",
    "released",
    "timed out",
    "unavailable",
];
