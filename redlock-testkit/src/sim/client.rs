//! A simulated process with its own clock, which can drift and freeze: [`SimClient`].

use std::{fmt, future::Future, sync::Arc, time::Duration};

use futures::{channel::oneshot, future::BoxFuture};
use redlock_core::{Moment, NoRuntime, Runtime};

use super::{executor::Executor, sleep::SimSleep, state::ClientId};
use crate::clock::ClockRate;

/// A simulated process, with its own clock and its own tasks. Created by
/// [`SimRuntime::client`](super::SimRuntime::client).
///
/// It is a [`Runtime`] for a redlock. Clones refer to the same process.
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

    /// From now on, the clock runs `rate` times as fast as true time.
    ///
    /// Timers that are set while the rate is 0 never fire, even if the clock runs again later.
    ///
    /// # Panics
    ///
    /// If the rate is negative, infinite or not a number.
    #[track_caller]
    pub fn clock_rate(&self, rate: f64) {
        let rate = ClockRate::new(rate);
        self.executor.state().set_rate(self.id, rate);
    }

    /// Moves the clock forward, but existing timers fire when they would have fired before. This is
    /// what a process observes after its machine was suspended.
    pub fn step_clock_forward(&self, by: Duration) {
        self.executor.state().step_clock_forward(self.id, by);
    }

    /// Pauses all tasks of the process for this long, as `SIGSTOP` or a long garbage collection
    /// does. Its clock continues.
    pub fn freeze(&self, by: Duration) {
        let until = self.executor.state().now().after(by);
        self.executor.freeze(self.id, until);
    }

    /// Runs a task in this process.
    ///
    /// # Errors
    ///
    /// [`NoRuntime`] after the simulation was shut down.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), NoRuntime> {
        self.executor.spawn(self.id, Box::pin(task))
    }

    /// Runs a future in this process, and returns its output.
    ///
    /// # Errors
    ///
    /// [`NoRuntime`] after the simulation was shut down.
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped, the task continues.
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

    /// Completes when this much time has passed on the clock of this process.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the timer.
    pub fn sleep(&self, by: Duration) -> impl Future<Output = ()> + Send + 'static + use<> {
        let deadline = self.executor.state().client_now(self.id).after(by);
        SimSleep::new(&self.executor, self.id, deadline)
    }

    /// This process as a trait object, for builders.
    #[must_use]
    pub fn shared(&self) -> Arc<dyn Runtime> {
        Arc::new(self.clone())
    }

    /// The reading of this process's clock. It cannot be compared with other clocks, nor with true
    /// time.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.executor.read_clock(self.id)
    }

    /// The true time at which this process's clock reaches `moment`, if its rate does not change.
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

    fn wall_clock(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + self.executor.state().now().since(Moment::ORIGIN)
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
