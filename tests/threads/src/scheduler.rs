//! Decides which thread runs next, based only on the execution's seed.
//!
//! The threads are Shuttle's coroutines, so only one runs at a time and they all share
//! `thread_local!` variables. A thread runs until its poll ends or it reaches a
//! [`preemption_point`], where it may be *stalled* for a random number of steps.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt::Display,
    ops::Range,
    panic::Location,
    process,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use futures::channel::oneshot;
use redlock_testkit::SimRandom;
use shuttle::scheduler::{Schedule, Scheduler, Task, TaskId};

pub const MS: Duration = Duration::from_millis(1);

/// Returns a random number below `bound`.
pub fn below(bound: u32) -> u32 {
    with_execution(|execution| execution.random.below(bound.into()) as u32)
}

pub fn one_in(count: u32) -> bool {
    below(count) == 0
}

pub fn choose<T: Clone>(options: &[T]) -> T {
    options[below(options.len() as u32) as usize].clone()
}

pub fn now() -> Duration {
    with_execution(|execution| execution.now)
}

/// Advances the clock by a nanosecond, so that earlier and later events have different times.
pub fn tick() {
    with_execution(|execution| execution.now += Duration::from_nanos(1));
}

/// Returns how far the clock may jump while a thread is stalled.
pub fn max_jump() -> Duration {
    with_execution(|execution| execution.max_jump)
}

/// Returns a receiver that resolves once the clock reaches `deadline`.
pub fn timer(deadline: Duration) -> oneshot::Receiver<()> {
    let (sender, fired) = oneshot::channel();
    with_execution(|execution| execution.timers.entry(deadline).or_default().push(sender));
    fired
}

/// Advances the clock to the next timer and fires it. Returns `false` if there is none.
pub fn fire_next_timer() -> bool {
    let senders = with_execution(|execution| {
        let (deadline, senders) = execution.timers.pop_first()?;
        execution.now = execution.now.max(deadline);
        Some(senders)
    });
    senders.is_some()
}

/// Adds a line to the trace that is printed if the execution fails.
pub fn log(text: impl Into<String>) {
    with_execution(|execution| {
        let entry = (execution.now, execution.current, text.into());
        execution.trace.push(entry);
    });
}

/// Prints the trace and exits. Unwinding could block on a stalled thread's mutexes.
pub fn fail(reason: impl Display) -> ! {
    with_execution(|execution| {
        let skipped = execution.trace.len().saturating_sub(PRINTED_STEPS);
        for (time, thread, text) in &execution.trace[skipped..] {
            println!("{time:>12.3?} thread {thread}: {text}");
        }
        exit_with(reason, execution.scenario, execution.seed)
    })
}

/// Lets other threads run. Never call this from a waker, since `futures` wakes tasks while holding
/// its own mutexes.
#[track_caller]
pub fn preemption_point() {
    preempt_at(Location::caller());
}

/// The hook for `redlock_core::locked`. It returns once the mutex is free, because really blocking
/// on it would stop every thread.
pub fn before_lock(site: &'static Location<'static>, is_free: &dyn Fn() -> bool) {
    preempt_at(site);
    for _ in 0..MAX_LOCK_ATTEMPTS {
        if is_free() {
            return;
        }
        with_execution(|execution| execution.stall(2));
        shuttle::thread::yield_now();
    }
    fail(format!("deadlock: the mutex at {site} is never unlocked"));
}

/// Runs one execution of a scenario for each seed.
pub struct StallingScheduler {
    scenario: &'static str,
    seeds: Range<u64>,
    watchdog: mpsc::Sender<u64>,
}

impl StallingScheduler {
    pub fn new(scenario: &'static str, seeds: Range<u64>) -> Self {
        let (watchdog, started) = mpsc::channel();
        thread::spawn(move || watch(scenario, &started));
        Self {
            scenario,
            seeds,
            watchdog,
        }
    }
}

impl Scheduler for StallingScheduler {
    fn new_execution(&mut self) -> Option<Schedule> {
        drop(EXECUTION.take());
        let seed = self.seeds.next()?;
        self.watchdog.send(seed).expect("the watchdog is running");
        EXECUTION.set(Some(Execution::new(self.scenario, seed)));
        Some(Schedule::new(seed))
    }

    fn next_task(&mut self, tasks: &[&Task], _: Option<TaskId>, _: bool) -> Option<TaskId> {
        let threads = tasks.iter().map(|task| usize::from(task.id()));
        let runnable: Vec<_> = threads.filter(|thread| *thread != CLOCK_THREAD).collect();
        Some(with_execution(|execution| execution.switch(&runnable)).into())
    }

    fn next_u64(&mut self) -> u64 {
        with_execution(|execution| execution.random.below(u64::MAX))
    }
}

/// Detects an execution that blocks or spins without reaching a preemption point.
fn watch(scenario: &str, started: &mpsc::Receiver<u64>) {
    let mut seed = 0;
    loop {
        match started.recv_timeout(WATCHDOG_TIMEOUT) {
            Ok(next) => seed = next,
            Err(RecvTimeoutError::Timeout) => exit_with("hang: a poll never ends", scenario, seed),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn exit_with(reason: impl Display, scenario: &str, seed: u64) -> ! {
    println!("FAILED: {reason}\nreplay it with: scripts/threads {scenario} 1 {seed}");
    process::exit(1)
}

fn preempt_at(site: &'static Location<'static>) {
    if with_execution(|execution| execution.should_switch(site)) {
        log(format!("is preempted at {site}"));
        shuttle::thread::yield_now();
    }
    if with_execution(|execution| execution.step > MAX_STEPS) {
        fail("hang: a task is spinning");
    }
}

thread_local!(static EXECUTION: RefCell<Option<Execution>> = const { RefCell::new(None) });

fn with_execution<T>(action: impl FnOnce(&mut Execution) -> T) -> T {
    EXECUTION.with_borrow_mut(|execution| action(execution.as_mut().expect("nothing is running")))
}

struct Execution {
    scenario: &'static str,
    seed: u64,
    random: SimRandom,
    now: Duration,
    timers: BTreeMap<Duration, Vec<oneshot::Sender<()>>>,
    max_jump: Duration,
    /// How many more times the clock may advance while a thread is stalled.
    jumps_left: u64,
    /// The number of preemption points reached so far.
    step: u64,
    current: usize,
    /// The step at which each stalled thread resumes.
    stalled: BTreeMap<usize, u64>,
    /// The odds of stalling on the first visit to a preemption point.
    stall_one_in: u64,
    /// The number of visits to each preemption point, by line and column.
    visits: BTreeMap<(u32, u32), u64>,
    trace: Vec<(Duration, usize, String)>,
}

impl Execution {
    fn new(scenario: &'static str, seed: u64) -> Self {
        let random = SimRandom::new(seed);
        Self {
            scenario,
            seed,
            now: Duration::ZERO,
            timers: BTreeMap::new(),
            max_jump: [Duration::ZERO, 3 * MS, 20_000 * MS][(seed % 3) as usize],
            jumps_left: 1 + random.below(MAX_JUMPS),
            step: 0,
            current: CLOCK_THREAD,
            stalled: BTreeMap::new(),
            stall_one_in: 1 << random.below(4),
            visits: BTreeMap::new(),
            trace: Vec::new(),
            random,
        }
    }

    /// Takes a step, and returns `true` if the current thread stalls or another one resumes.
    fn should_switch(&mut self, site: &Location<'_>) -> bool {
        self.step += 1;
        let visits = self.visits.entry((site.line(), site.column())).or_default();
        *visits += 1;
        // Favor rarely visited points, which the busy ones would otherwise drown out.
        if self.random.below(self.stall_one_in * *visits) == 0 {
            let longest = 2 << self.random.below(9);
            self.stall(1 + self.random.below(longest));
            return true;
        }
        self.stalled.values().any(|until| *until == self.step)
    }

    fn stall(&mut self, steps: u64) {
        self.stalled.insert(self.current, self.step + steps);
    }

    /// Chooses the next thread. The clock normally only advances when no thread is runnable.
    fn switch(&mut self, runnable: &[usize]) -> usize {
        let resumes_at = |thread: &usize| self.stalled.get(thread).copied().unwrap_or(0);
        let threads = runnable.iter().copied();
        // A thread whose stall has just ended preempts the others.
        let mut ready = match threads.clone().find(|id| resumes_at(id) == self.step) {
            Some(thread) => vec![thread],
            None => threads.filter(|id| resumes_at(id) < self.step).collect(),
        };
        if ready.is_empty() && !runnable.is_empty() && !self.should_jump() {
            ready = runnable.to_vec();
        }
        self.current = match ready.len() {
            0 => CLOCK_THREAD,
            count => ready[self.random.below(count as u64) as usize],
        };
        self.stalled.remove(&self.current);
        self.current
    }

    /// Returns `true` if the next timer should fire while all runnable threads are stalled.
    fn should_jump(&mut self) -> bool {
        let next = self.timers.keys().next();
        let is_near = next.is_some_and(|deadline| *deadline <= self.now + self.max_jump);
        let should_jump = is_near && self.jumps_left > 0 && self.random.below(4) == 0;
        self.jumps_left -= u64::from(should_jump);
        should_jump
    }
}

/// The most times that the clock jumps in one execution.
pub const MAX_JUMPS: u64 = 6;

/// Shuttle's main thread, which only fires timers.
const CLOCK_THREAD: usize = 0;

const MAX_STEPS: u64 = 200_000;
const MAX_LOCK_ATTEMPTS: u32 = 10_000;
const PRINTED_STEPS: usize = 200;

/// In real time. An execution normally takes less than a millisecond.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(120);
