//! Simulation in virtual time: [`SimRuntime`], its clients, and a simulated network.

mod client;
mod cluster;
mod event_log;
mod executor;
mod link;
mod mutex;
mod network;
mod ready_queue;
mod service;
mod sleep;
mod state;
mod subscription;
mod transport;

use std::{
    fmt,
    future::Future,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use futures::future::BoxFuture;
use redlock_core::{Moment, NoRuntime, Runtime};

pub use self::{client::SimClient, cluster::SimCluster, link::SimLink, network::Network};
use self::{
    executor::{Executor, Step},
    sleep::SimSleep,
    state::MAIN_CLIENT,
};
use crate::random::SimRandom;

/// A deterministic async runtime that runs in virtual time.
///
/// When no task is ready, the clock jumps to the next timer, so sleeping for an hour completes
/// instantly. When multiple tasks are ready or multiple timers fire at the same moment, the runtime
/// picks one at random. A run depends only on its seed, so the same seed always produces the same
/// schedule.
///
/// A `Redlock` gets its [random numbers](redlock_core::RedlockBuilder::random) from the operating
/// system by default. Give it a [`SimRandom`] to make the whole run reproducible.
///
/// * [`block_on`](Self::block_on), [`run_until_idle`](Self::run_until_idle) and
///   [`advance`](Self::advance) drive the tasks on the calling thread. Nothing runs between these
///   calls.
/// * [`client`](Self::client) simulates another process with its own clock.
/// * [`after_each_step`](Self::after_each_step) registers a hook for checking invariants.
/// * [`log_hash`](Self::log_hash) returns a fingerprint of the run.
///
/// Clones share the same runtime. Tasks that never complete keep it alive until you call
/// [`shutdown`](Self::shutdown).
///
/// ```
/// use std::time::Duration;
///
/// use redlocks::testkit::SimRuntime;
///
/// let sim = SimRuntime::new(7);
/// let start = sim.now();
/// sim.block_on(sim.sleep(Duration::from_secs(3600)));
/// assert_eq!(sim.now().duration_since(start), Duration::from_secs(3600));
/// ```
#[derive(Clone)]
pub struct SimRuntime(Arc<Executor>);

impl SimRuntime {
    /// Creates a runtime from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Executor::new(seed)))
    }

    /// Sets the date and time that schedules see, for every process that doesn't have a
    /// [wall clock of its own](SimClient::set_wall_clock). Timers and lock validity aren't
    /// affected.
    ///
    /// By default, a simulation starts at 01:00 UTC on January 1, 1970.
    pub fn set_wall_clock(&self, time: SystemTime) {
        self.0.state().set_wall_clock(None, time);
    }

    /// Makes each subsequent step take a random amount of time, up to `max`.
    ///
    /// The default is zero, which means that the clock only jumps from timer to timer.
    pub fn step_time(&self, max: Duration) {
        self.0.state().step_time = max;
    }

    /// Injects random stalls, as if the operating system had descheduled a process.
    ///
    /// Each time a [client](Self::client) reads its clock, it then stalls for up to `max` with
    /// the given probability. Stalls are disabled by default.
    pub fn stalls(&self, probability: f64, max: Duration) {
        self.0.state().stalls = (probability, max);
    }

    /// Registers a hook that runs after every step, meaning every task poll and every event. If the
    /// hook panics, the run is aborted.
    ///
    /// Reading a clock inside the hook never triggers a [stall](Self::stalls).
    pub fn after_each_step(&self, hook: impl FnMut() + Send + 'static) {
        self.0.add_hook(Box::new(hook));
    }

    /// Runs the simulation until `future` completes, and returns its output.
    ///
    /// Any tasks that are still pending resume the next time the runtime is driven.
    ///
    /// # Panics
    ///
    /// Panics if a task panics, or if every task is blocked and no timers are pending.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let (task, waker) = self.0.register_main();
        let mut context = Context::from_waker(&waker);
        loop {
            match self.0.step(Some(task)) {
                Step::PollMain => {
                    let poll = future.as_mut().poll(&mut context);
                    self.0.after_step();
                    if let Poll::Ready(output) = poll {
                        return output;
                    }
                }
                Step::Done => {}
                Step::Idle => panic!("deadlock: all tasks are blocked and no timers are pending"),
            }
        }
    }

    /// Runs the simulation until no tasks are ready and no timers are pending.
    ///
    /// # Panics
    ///
    /// Panics if a task panics.
    pub fn run_until_idle(&self) {
        while self.0.step(None) != Step::Idle {}
    }

    /// Runs the simulation for exactly the given amount of virtual time.
    ///
    /// # Panics
    ///
    /// Panics if a task panics.
    pub fn advance(&self, duration: Duration) {
        let deadline = self.now().saturating_add(duration);
        while self.now() <= deadline && self.0.step_until(None, deadline) != Step::Idle {}
        self.0.state().move_to(deadline);
    }

    /// Calls `f` with [stalls](Self::stalls) disabled, so that it can read clocks without advancing
    /// time.
    pub fn without_stalls<T>(&self, f: impl FnOnce() -> T) -> T {
        self.0.without_stalls(f)
    }

    /// Schedules `call` to run at `moment`, or as soon as possible if that is in the past.
    pub fn at(&self, moment: Moment, call: impl FnOnce() + Send + 'static) {
        self.0.call_at(moment, Box::new(call));
    }

    /// Spawns a background task.
    ///
    /// # Errors
    ///
    /// Returns [`NoRuntime`] if the runtime has been [shut down](Self::shutdown).
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), NoRuntime> {
        self.0.spawn(MAIN_CLIENT, Box::pin(task))
    }

    /// Waits until the given amount of virtual time has elapsed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the timer.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static + use<> {
        SimSleep::new(&self.0, MAIN_CLIENT, self.now().saturating_add(duration))
    }

    /// Creates a simulated process with its own clock and tasks.
    #[must_use]
    pub fn client(&self) -> SimClient {
        SimClient::new(&self.0)
    }

    /// Returns this runtime as a trait object that can be passed to builders.
    #[must_use]
    pub fn to_runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.clone())
    }

    /// Returns the simulation's true time, from which client and server clocks may deviate.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.0.state().now()
    }

    /// Returns the simulation's random number generator. Drawing from it changes the rest of the
    /// run.
    ///
    /// Each `Redlock` needs its own generator, such as `SimRandom::new(sim.random().next_u64())`.
    #[must_use]
    pub fn random(&self) -> &SimRandom {
        self.0.random()
    }

    /// Writes a message to the log and includes it in the [hash](Self::log_hash).
    pub fn log(&self, message: fmt::Arguments<'_>) {
        self.0.log(message);
    }

    /// Writes a message to the log without affecting the hash.
    pub(crate) fn log_unhashed(&self, message: fmt::Arguments<'_>) {
        self.0.log_unhashed(message);
    }

    /// Starts recording log messages in memory, which slows the simulation down.
    pub fn record_log(&self) {
        self.0.state().log.record();
    }

    /// Returns the messages logged since [`record_log`](Self::record_log) was called.
    #[must_use]
    pub fn log_lines(&self) -> Vec<String> {
        self.0.state().log.lines().to_vec()
    }

    /// Returns a hash of all steps and messages so far. Compare hashes to check that two runs were
    /// identical.
    #[must_use]
    pub fn log_hash(&self) -> u64 {
        self.0.state().log.hash()
    }

    /// Returns the total time spent in [stalls](Self::stalls).
    #[must_use]
    pub fn stalled(&self) -> Duration {
        self.0.state().stalled
    }

    /// Returns the number of steps executed so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.state().steps()
    }

    /// Drops all tasks, timers and hooks. Any later attempt to spawn a task fails.
    pub fn shutdown(&self) {
        self.0.shutdown();
    }
}

impl Runtime for SimRuntime {
    fn now(&self) -> Moment {
        Self::now(self)
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        Box::pin(SimSleep::new(&self.0, MAIN_CLIENT, deadline))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.0.spawn(MAIN_CLIENT, task)
    }

    fn wall_clock(&self) -> SystemTime {
        self.0.state().wall_clock(MAIN_CLIENT)
    }

    fn process_name(&self) -> String {
        "simulation/0".to_owned()
    }
}

impl fmt::Debug for SimRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimRuntime").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
