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
    time::Duration,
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

/// An async runtime in virtual time. A run depends only on its seed.
///
/// When no task is ready, the clock jumps to the next timer, so an hour of waiting takes no time.
/// If several tasks are ready, or several timers fire at the same moment, a random one comes first.
/// The same seed always gives the same order.
///
/// A redlock also needs its [random numbers](redlock_core::RedlockBuilder::random) from a seed:
/// give it a [`SimRandom`]. By default it uses those of the operating system.
///
/// * [`block_on`](Self::block_on), [`run_until_idle`](Self::run_until_idle) and
///   [`advance`](Self::advance) run the tasks, on the calling thread. Between these calls, nothing
///   happens.
/// * [`client`](Self::client) simulates another process, with its own clock.
/// * [`after_each_step`](Self::after_each_step) checks invariants.
/// * [`log_hash`](Self::log_hash) identifies a run.
///
/// Clones refer to the same runtime. Tasks that never end keep it in memory until
/// [`shut_down`](Self::shut_down).
///
/// ```
/// use std::time::Duration;
///
/// use redlocks::testkit::SimRuntime;
///
/// let sim = SimRuntime::new(7);
/// let start = sim.now();
/// sim.block_on(sim.sleep(Duration::from_secs(3600)));
/// assert_eq!(sim.now().since(start), Duration::from_secs(3600));
/// ```
#[derive(Clone)]
pub struct SimRuntime(Arc<Executor>);

impl SimRuntime {
    /// A runtime with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Executor::new(seed)))
    }

    /// From now on, each step takes a random time up to `longest`. The default is zero: the clock
    /// only jumps from timer to timer.
    pub fn step_time(&self, longest: Duration) {
        self.0.state().step_time = longest;
    }

    /// From now on, reading a [client's](Self::client) clock is followed by a pause with this
    /// probability, as if the process had been descheduled at this moment. By default, there are no
    /// pauses.
    pub fn stalls(&self, probability: f64, longest: Duration) {
        self.0.state().stalls = (probability, longest);
    }

    /// Calls `hook` after each step, that is after each poll of a task and each event. A panic of
    /// the hook ends the run.
    ///
    /// Reading clocks in the hook causes no [stalls](Self::stalls).
    pub fn after_each_step(&self, hook: impl FnMut() + Send + 'static) {
        self.0.add_hook(Box::new(hook));
    }

    /// Runs until `future` completes, and returns its output.
    ///
    /// Other tasks may still be running then. They continue in the next call.
    ///
    /// # Panics
    ///
    /// If all tasks wait and there is no timer left, or if a task panics.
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
                Step::Idle => panic!("all tasks wait, and there is no timer left"),
            }
        }
    }

    /// Runs until no task is ready and no timer is left.
    ///
    /// # Panics
    ///
    /// If a task panics.
    pub fn run_until_idle(&self) {
        while self.0.step(None) != Step::Idle {}
    }

    /// Runs for exactly this long.
    ///
    /// # Panics
    ///
    /// If a task panics.
    pub fn advance(&self, by: Duration) {
        let end = self.now().after(by);
        while self.now() <= end && self.0.step_until(None, end) != Step::Idle {}
        self.0.state().move_to(end);
    }

    /// Calls `look` without letting time pass: reading a clock causes no [stalls](Self::stalls).
    pub fn without_stalls<T>(&self, look: impl FnOnce() -> T) -> T {
        self.0.without_stalls(look)
    }

    /// Calls `call` at this moment, or as soon as possible if it has passed.
    pub fn at(&self, moment: Moment, call: impl FnOnce() + Send + 'static) {
        self.0.call_at(moment, Box::new(call));
    }

    /// Runs a task in the background.
    ///
    /// # Errors
    ///
    /// [`NoRuntime`] after [`shut_down`](Self::shut_down).
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), NoRuntime> {
        self.0.spawn(MAIN_CLIENT, Box::pin(task))
    }

    /// Completes when this much time has passed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the timer.
    pub fn sleep(&self, by: Duration) -> impl Future<Output = ()> + Send + 'static + use<> {
        SimSleep::new(&self.0, MAIN_CLIENT, self.now().after(by))
    }

    /// Adds a client: a simulated process, with its own clock and its own tasks.
    #[must_use]
    pub fn client(&self) -> SimClient {
        SimClient::new(&self.0)
    }

    /// This runtime as a trait object, for builders.
    #[must_use]
    pub fn shared(&self) -> Arc<dyn Runtime> {
        Arc::new(self.clone())
    }

    /// The true time. The clocks of clients and servers can differ.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.0.state().now()
    }

    /// The random numbers of this run. Using them changes the run.
    ///
    /// A redlock needs its own generator, for example `SimRandom::new(sim.random().number())`.
    #[must_use]
    pub fn random(&self) -> &SimRandom {
        self.0.random()
    }

    /// Writes a message to the log. It changes the [hash](Self::log_hash).
    pub fn note(&self, what: fmt::Arguments<'_>) {
        self.0.note(what);
    }

    /// Writes a message to the log that does not change the hash.
    pub(crate) fn remark(&self, what: fmt::Arguments<'_>) {
        self.0.remark(what);
    }

    /// From now on, keeps the messages of the log in memory. This is slow.
    pub fn keep_log(&self) {
        self.0.state().log.keep();
    }

    /// The messages of the log since [`keep_log`](Self::keep_log).
    #[must_use]
    pub fn log_lines(&self) -> Vec<String> {
        self.0.state().log.lines().to_vec()
    }

    /// A hash of all steps and messages so far. Two runs with the same hash were the same.
    #[must_use]
    pub fn log_hash(&self) -> u64 {
        self.0.state().log.hash()
    }

    /// The total time of all [stalls](Self::stalls).
    #[must_use]
    pub fn stalled(&self) -> Duration {
        self.0.state().stalled
    }

    /// The number of steps so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.0.state().steps()
    }

    /// Drops all tasks, timers and hooks. Afterwards, nothing can be spawned.
    pub fn shut_down(&self) {
        self.0.shut_down();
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

    fn wall_clock(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + self.0.state().now().since(Moment::ORIGIN)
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
