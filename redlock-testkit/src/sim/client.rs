//! A simulated process with its own clock, which can drift and freeze: [`SimClient`].

use std::{
    fmt,
    future::Future,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{channel::oneshot, future::BoxFuture};
use redlock_core::{Moment, NoRuntime, Runtime};

use super::{executor::Executor, sleep::SimSleep, state::ClientId};
use crate::clock::ClockRate;

/// A simulated process, with its own clock and its own tasks. Created by
/// [`SimRuntime::client`](super::SimRuntime::client).
///
/// It implements [`Runtime`], so you can pass it to the `Redlock` builder. Clones share the same
/// process.
#[derive(Clone)]
pub struct SimClient {
    executor: Arc<Executor>,
    id: ClientId,
}

impl SimClient {
    pub(super) fn new(executor: &Arc<Executor>) -> Self {
        let id = executor.state().add_client();
        Self {
            executor: Arc::clone(executor),
            id,
        }
    }

    /// Makes this process's clock run `rate` times as fast as true time.
    ///
    /// Timers that are set while the rate is 0 never fire, even if the clock runs again later.
    ///
    /// # Panics
    ///
    /// Panics if `rate` is negative, infinite or NaN.
    #[track_caller]
    pub fn set_clock_rate(&self, rate: f64) {
        let rate = ClockRate::new(rate);
        self.executor.state().set_rate(self.id, rate);
    }

    /// Steps the clock forward without making existing timers fire any sooner. This is what a
    /// process observes when its machine resumes from suspend.
    pub fn step_clock_forward(&self, duration: Duration) {
        self.executor.state().step_clock_forward(self.id, duration);
    }

    /// Sets this process's wall clock, which then keeps running at the rate of true time. Use this
    /// to simulate clock skew or a correction. Timers and lock validity aren't affected.
    pub fn set_wall_clock(&self, time: SystemTime) {
        self.executor.state().set_wall_clock(Some(self.id), time);
    }

    /// Suspends all of this process's tasks for the given duration while its clock keeps running,
    /// like `SIGSTOP` or a long garbage collection pause.
    pub fn freeze(&self, duration: Duration) {
        let until = self.executor.state().now().saturating_add(duration);
        self.executor.freeze(self.id, until);
    }

    /// Spawns a task in this process.
    ///
    /// # Errors
    ///
    /// Returns [`NoRuntime`] if the simulation has been shut down.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), NoRuntime> {
        self.executor.spawn(self.id, Box::pin(task))
    }

    /// Runs a future in this process, and returns its output.
    ///
    /// # Errors
    ///
    /// Returns [`NoRuntime`] if the simulation has been shut down.
    ///
    /// # Cancel safety
    ///
    /// The task keeps running if the returned future is dropped.
    pub fn run<T, F>(
        &self,
        future: F,
    ) -> impl Future<Output = Result<T, NoRuntime>> + Send + 'static + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let spawned = self.spawn(async move {
            // The receiver may have been dropped.
            let _ = sender.send(future.await);
        });
        async move {
            spawned?;
            result.await.map_err(|_| NoRuntime)
        }
    }

    /// Waits until the given duration has elapsed on this process's clock.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the timer.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static + use<> {
        let deadline = self
            .executor
            .state()
            .client_now(self.id)
            .saturating_add(duration);
        SimSleep::new(&self.executor, self.id, deadline)
    }

    /// Returns this process as a trait object that can be passed to builders.
    #[must_use]
    pub fn to_runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.clone())
    }

    /// Reads this process's clock. The result isn't comparable with other clocks or with true time.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.executor.read_clock(self.id)
    }

    /// Returns the true time at which this process's clock reaches `moment`, assuming that its rate
    /// doesn't change.
    #[must_use]
    pub fn true_time(&self, moment: Moment) -> Moment {
        self.executor.state().true_time(self.id, moment)
    }
}

impl Runtime for SimClient {
    fn now(&self) -> Moment {
        Self::now(self)
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        Box::pin(SimSleep::new(&self.executor, self.id, deadline))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.executor.spawn(self.id, task)
    }

    fn wall_clock(&self) -> SystemTime {
        self.executor.state().wall_clock(self.id)
    }

    fn process_name(&self) -> String {
        format!("simulation/{}", self.id)
    }
}

impl fmt::Debug for SimClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimClient")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
