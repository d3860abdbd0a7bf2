use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// Checks a wall-clock time limit in a way that tolerates a busy machine.
///
/// If the machine has paused for more than 10 ms in total, the elapsed time is no measure of the
/// code under test. Then the limit is at least a minute, which only a test that hangs exceeds.
///
/// ```no_run
/// use std::time::Duration;
/// use redlocks_tests::server::Stopwatch;
///
/// # fn is_back() -> bool { true }
/// let watch = Stopwatch::start();
/// while !is_back() {
///     assert!(!watch.exceeds(Duration::from_secs(1)));
/// }
/// ```
#[derive(Debug)]
pub struct Stopwatch {
    start: Instant,
    meter: PauseMeter,
}

impl Stopwatch {
    /// Starts a stopwatch.
    #[must_use]
    pub fn start() -> Self {
        Self {
            start: Instant::now(),
            meter: PauseMeter::start(),
        }
    }

    /// The time since the start, including pauses.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// How long the machine has paused since the start, in total.
    #[must_use]
    pub fn paused(&self) -> Duration {
        self.meter.total()
    }

    /// Whether more than `limit` has passed since the start, and not because the machine has
    /// paused.
    #[must_use]
    pub fn exceeds(&self, limit: Duration) -> bool {
        let elapsed = self.elapsed();
        let is_strict = self.paused() <= UNDISTURBED;
        elapsed
            > if is_strict {
                limit
            } else {
                limit.max(TOO_LONG)
            }
    }
}

/// Asserts that a time limit was met. This is the only failure that [`without_pauses`] repeats.
///
/// Never use it for a rule that must hold however slow the machine is, such as mutual exclusion. If
/// a result is only certain within a limit, first get the result, then check the limit with this
/// macro, and then the result with `assert!`.
#[macro_export]
macro_rules! assert_in_time {
    ($condition:expr, $($message:tt)+) => {
        ::std::assert!($condition, "missed a time limit: {}", ::std::format_args!($($message)+))
    };
}

/// Runs a trial that depends on real time, and repeats it if it misses a time limit while the
/// machine pauses.
///
/// During the trial, another thread adds up the pauses of the machine. The trial is repeated only
/// if it fails in [`assert_in_time!`](crate::assert_in_time), and the pauses were longer than
/// `allowed` in total.
///
/// # Panics
///
/// As the trial does, if it fails in any other way, misses a limit without such pauses, or misses
/// one 20 times in a row.
pub fn without_pauses<T>(allowed: Duration, trial: impl FnMut() -> T) -> T {
    let meter = PauseMeter::start();
    repeat(allowed, || meter.total(), trial)
}

fn repeat<T>(allowed: Duration, total: impl Fn() -> Duration, mut trial: impl FnMut() -> T) -> T {
    for number in 1..MOST_TRIALS {
        let before = total();
        let panic = match catch_unwind(AssertUnwindSafe(&mut trial)) {
            Ok(value) => return value,
            Err(panic) => panic,
        };
        let paused = total().saturating_sub(before);
        if !is_missed_limit(&*panic) || paused <= allowed {
            resume_unwind(panic);
        }
        println!("trial {number} does not count: the machine paused for {paused:?}");
    }
    trial()
}

/// Whether a panic comes from [`assert_in_time!`](crate::assert_in_time).
fn is_missed_limit(panic: &(dyn Any + Send)) -> bool {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
    message.is_some_and(|message| message.starts_with("missed a time limit: "))
}

/// Measures scheduling delays: how long a runnable thread has to wait for a processor.
#[derive(Debug)]
struct PauseMeter(Arc<MeterState>);

#[derive(Debug)]
struct MeterState {
    start: Instant,
    stopped: AtomicBool,
    /// When the thread last ran, in nanoseconds since the start.
    last: AtomicU64,
    /// The sum of the pauses that have ended, in nanoseconds.
    total: AtomicU64,
}

impl PauseMeter {
    fn start() -> Self {
        let state = Arc::new(MeterState {
            start: Instant::now(),
            stopped: AtomicBool::new(false),
            last: AtomicU64::new(0),
            total: AtomicU64::new(0),
        });
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            while !shared.stopped.load(Ordering::Relaxed) {
                let pause = shared.pause();
                shared.total.fetch_add(pause, Ordering::Relaxed);
                shared
                    .last
                    .store(nanos(shared.start.elapsed()), Ordering::Relaxed);
                thread::sleep(STEP);
            }
        });
        Self(state)
    }

    /// The sum of the pauses since the start, including the current one.
    fn total(&self) -> Duration {
        let current = self.0.pause();
        Duration::from_nanos(self.0.total.load(Ordering::Relaxed).saturating_add(current))
    }
}

impl Drop for PauseMeter {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::Relaxed);
    }
}

impl MeterState {
    /// How long the thread has been ready and not running, in nanoseconds.
    fn pause(&self) -> u64 {
        let last = self.last.load(Ordering::Relaxed);
        let late = nanos(self.start.elapsed()).saturating_sub(last.saturating_add(nanos(STEP)));
        if late > nanos(TIMER_ERROR) { late } else { 0 }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

const STEP: Duration = Duration::from_millis(2);
/// A sleep can end this late even on an idle machine.
const TIMER_ERROR: Duration = Duration::from_millis(2);
const MOST_TRIALS: u32 = 20;
/// Longer pauses show that the machine is busy.
const UNDISTURBED: Duration = Duration::from_millis(10);
/// A test that takes this long is considered hung, however slow the machine is.
const TOO_LONG: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_trial_without_a_pause_is_not_repeated() {
        let mut trials = 0;
        let value = without_pauses(Duration::MAX, || {
            trials += 1;
            trials
        });
        assert_eq!(value, 1);
    }

    #[test]
    fn a_panic_without_a_pause_fails_the_test() {
        let trial = || without_pauses(Duration::MAX, || panic!("a bug"));
        let panic = catch_unwind(trial).unwrap_err();
        assert_eq!(panic.downcast_ref::<&str>(), Some(&"a bug"));
    }

    #[test]
    fn only_trials_that_miss_a_limit_with_a_pause_are_repeated() {
        for (pause, failures, expected) in [
            (STEP, 0, (true, 1)),
            (STEP, 2, (true, 3)),
            (STEP, u32::MAX, (false, MOST_TRIALS)),
            (Duration::ZERO, 1, (false, 1)),
        ] {
            let trials = Cell::new(0);
            let trial = || assert_in_time!(trials.replace(trials.get() + 1) >= failures, "late");
            let run = || repeat(Duration::ZERO, || pause * trials.get(), trial);
            let passed = catch_unwind(AssertUnwindSafe(run)).is_ok();
            assert_eq!((passed, trials.get()), expected);
        }
    }

    /// The second holder is only in the first trial, like a rare race. Every trial has a long
    /// pause.
    #[test]
    fn a_second_holder_fails_its_test_although_the_machine_pauses() {
        let trials = Cell::new(0);
        let trial = || {
            trials.set(trials.get() + 1);
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime
                .enable_time()
                .start_paused(true)
                .build()
                .unwrap()
                .block_on(async {
                    let node = redlock_testkit::MemoryNode::named("a");
                    let client = || {
                        redlock_core::Redlock::builder()
                            .node(node.clone())
                            .build()
                            .unwrap()
                    };
                    let first = client().lock("r").await.unwrap();
                    if trials.get() == 1 {
                        node.evict(first.resource());
                    }
                    assert!(
                        client().lock("r").try_acquire().await.unwrap().is_none(),
                        "two holders"
                    );
                });
        };
        let run = || repeat(Duration::ZERO, || TOO_LONG * trials.get(), trial);
        let panic = catch_unwind(AssertUnwindSafe(run)).unwrap_err();
        assert_eq!(
            (panic.downcast_ref::<&str>(), trials.get()),
            (Some(&"two holders"), 1)
        );
    }

    /// A stopwatch with this sum of pauses and this elapsed time.
    fn stopwatch(total: Duration, elapsed: Duration) -> Stopwatch {
        let now = Instant::now();
        let state = MeterState {
            start: now,
            stopped: AtomicBool::new(false),
            // The thread is running.
            last: AtomicU64::new(u64::MAX),
            total: AtomicU64::new(nanos(total)),
        };
        Stopwatch {
            start: now.checked_sub(elapsed).unwrap(),
            meter: PauseMeter(Arc::new(state)),
        }
    }

    #[test]
    fn a_limit_is_strict_unless_the_machine_has_paused() {
        let second = Duration::from_secs(1);
        let without_pause = stopwatch(UNDISTURBED, second);
        assert!(without_pause.exceeds(second));
        assert!(!without_pause.exceeds(TOO_LONG));
        let with_pause = stopwatch(2 * UNDISTURBED, second);
        assert!(!with_pause.exceeds(second));
        let hangs = stopwatch(2 * UNDISTURBED, TOO_LONG);
        assert!(hangs.exceeds(second));
        assert!(!hangs.exceeds(2 * TOO_LONG));
    }

    #[test]
    fn a_pause_that_has_not_ended_counts() {
        let watch = stopwatch(Duration::ZERO, Duration::ZERO);
        watch.meter.0.last.store(0, Ordering::Relaxed);
        thread::sleep(5 * STEP);
        assert!(watch.meter.total() >= 4 * STEP);
    }
}
