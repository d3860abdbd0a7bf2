//! The scenario driver, which runs a workload across many seeds and reports the failures.

use std::{
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use super::recorder::RunOutcome;
use super::{Kind, Recorder, Violation};

/// A workload, the faults to inject and the checks to apply.
pub(crate) struct Scenario<W: Fn(&Recorder, F), F> {
    /// Executes one run and reports to the recorder.
    pub(crate) workload: W,
    /// Passed to the workload. Usually a function that draws or schedules the faults.
    pub(crate) faults: F,
    pub(crate) checks: Checks,
}

/// Selects which violations fail a scenario. A workload may still stop early on an ignored one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Checks {
    All,
    Only(Kind),
    /// Everything except this kind, which the faults are expected to cause.
    Except(Kind),
}

/// Whether a run keeps its full log or only a hash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logging {
    Hash,
    Lines,
}

/// Counters summed over a scenario's seeds. All are zero when replaying a single seed.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) seeds: u64,
    /// The number of seeds with any violation, including those that the checks ignore.
    pub(crate) violating_seeds: u64,
    steps: u64,
    events: BTreeMap<&'static str, u64>,
}

impl<W: Fn(&Recorder, F) + Sync, F: Copy + Sync> Scenario<W, F> {
    /// Runs the given number of seeds, panicking if any of them fails a check.
    #[track_caller]
    pub(crate) fn run(&self, seeds: u64) -> Totals {
        match self.try_run(seeds) {
            Ok(totals) => totals,
            Err(failures) => panic!("{failures}"),
        }
    }

    /// Runs the seeds like `run`, but returns the failures, each with a command to replay it.
    pub(crate) fn try_run(&self, seeds: u64) -> Result<Totals, String> {
        let (totals, failures) = self.explore(seeds, MAX_FAILURES);
        println!("{totals:#?}");
        if failures.is_empty() {
            Ok(totals)
        } else {
            Err(format_failures(&failures))
        }
    }

    /// Asserts that at least one seed fails a check, which shows that the check isn't vacuous.
    #[track_caller]
    pub(crate) fn assert_finds_violation(&self, seeds: u64) {
        let (_, failures) = self.explore(seeds, 1);
        assert!(!failures.is_empty(), "no seed violates {:?}", self.checks);
        let has_panicked = failures
            .values()
            .flatten()
            .any(|found| found.kind == Kind::Assertion);
        assert!(!has_panicked, "{}", format_failures(&failures));
    }

    pub(crate) fn run_seed(&self, seed: u64, logging: Logging) -> RunOutcome {
        let recorder = Recorder::new(seed);
        if logging == Logging::Lines {
            recorder.sim().record_log();
        }
        let workload = AssertUnwindSafe(|| (self.workload)(&recorder, self.faults));
        if catch_unwind(workload).is_err() {
            recorder.fail(Kind::Assertion, "the workload panicked, see above");
        }
        recorder.finish()
    }

    /// Runs seeds, stopping early after `max_failures` failures. If `SEED` is set, replays only
    /// that seed and prints its log.
    fn explore(&self, seeds: u64, max_failures: usize) -> (Totals, Failures) {
        if let Some(seed) = env_number("SEED") {
            let outcome = self.run_seed(seed, Logging::Lines);
            for line in &outcome.log {
                print_uncaptured(format_args!("{line}"));
            }
            let failure = self.checks.failure(&outcome).map(|found| (seed, found));
            return (Totals::default(), failure.into_iter().collect());
        }
        let next = AtomicU64::new(0);
        let results = Mutex::new((Totals::default(), Failures::new()));
        let work = || loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds {
                break;
            }
            let outcome = self.run_seed(seed, Logging::Hash);
            let (totals, failures) = &mut *results.lock().unwrap();
            totals.add(&outcome);
            if let Some(violations) = self.checks.failure(&outcome) {
                failures.insert(seed, violations);
            }
            if failures.len() >= max_failures {
                break;
            }
        };
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(work);
            }
        });
        results.into_inner().unwrap()
    }
}

/// Creates a scenario whose workload injects its own faults.
pub(crate) fn scripted(
    script: impl Fn(&Recorder) + Sync,
) -> Scenario<impl Fn(&Recorder, ()) + Sync, ()> {
    Scenario {
        workload: move |recorder: &Recorder, ()| script(recorder),
        faults: (),
        checks: Checks::All,
    }
}

/// Returns how many seeds to run, given the test's counts for `SIM_SEEDS=gate` and `SIM_SEEDS=all`.
pub(crate) fn seed_count(gate: u64, all: u64) -> u64 {
    match std::env::var("SIM_SEEDS").as_deref() {
        Ok("gate") => gate,
        Ok("all") => all,
        _ => env_number("SIM_SEEDS").unwrap_or(DEFAULT_SEEDS),
    }
}

/// Prints a line, bypassing the test harness's output capture.
fn print_uncaptured(line: fmt::Arguments<'_>) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{line}");
}

impl Checks {
    /// Returns the violations that fail the run, which always include panics.
    fn failure(self, outcome: &RunOutcome) -> Option<Vec<Violation>> {
        let fails = |found: &&Violation| match self {
            Self::All => true,
            Self::Only(kind) => found.kind == kind || found.kind == Kind::Assertion,
            Self::Except(kind) => found.kind != kind,
        };
        let violations: Vec<_> = outcome.violations.iter().filter(fails).cloned().collect();
        (!violations.is_empty()).then_some(violations)
    }
}

impl Totals {
    /// Returns how many times an event occurred.
    pub(crate) fn count(&self, event: &str) -> u64 {
        self.events.get(event).copied().unwrap_or(0)
    }

    /// Asserts that an event occurred at least once. Skipped when replaying a seed.
    #[track_caller]
    pub(crate) fn assert_saw(&self, event: &str) {
        assert!(
            self.seeds == 0 || self.count(event) > 0,
            "{event:?} never occurred"
        );
    }

    /// Asserts that every event occurred. Skipped if fewer than 1,000 seeds ran.
    #[track_caller]
    pub(crate) fn assert_saw_all(&self, events: &[&str]) {
        if self.seeds >= 1000 {
            for event in events {
                self.assert_saw(event);
            }
        }
    }

    fn add(&mut self, outcome: &RunOutcome) {
        self.seeds += 1;
        self.steps += outcome.steps;
        self.violating_seeds += u64::from(!outcome.violations.is_empty());
        for (event, count) in &outcome.events {
            *self.events.entry(event).or_default() += count;
        }
    }
}

/// Violations by failing seed.
type Failures = BTreeMap<u64, Vec<Violation>>;

fn format_failures(failures: &Failures) -> String {
    // The test harness names each thread after its test.
    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    let mut text = String::new();
    for (seed, violations) in failures {
        for violation in violations {
            text += &format!("seed {seed}: {violation}\n");
        }
        text += &format!(
            "replay: SEED={seed} cargo test -p redlocks-tests --no-default-features \
             --test simulation -- --exact {test} --include-ignored --nocapture\n"
        );
    }
    text
}

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|error| panic!("{name}={text} is not a number: {error}")),
    )
}

const DEFAULT_SEEDS: u64 = 10;
const THREADS: usize = 2;
const MAX_FAILURES: usize = 5;
