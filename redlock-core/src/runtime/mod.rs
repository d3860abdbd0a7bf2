//! The clock, timers, tasks and random numbers: [`Runtime`] and [`Random`], with their default
//! implementations.

mod budget;
mod random;
mod shared_state;
#[cfg(feature = "tokio")]
mod suspend;
mod sync;
#[cfg(feature = "tokio")]
mod thread;
mod timer;
#[cfg(feature = "tokio")]
mod tokio;

use std::{fmt, process, time::SystemTime};

use auto_impl::auto_impl;
use futures::future::BoxFuture;

use crate::types::Moment;

pub use self::random::{OsRandom, Random, RandomError};
pub use self::sync::locked;
pub(crate) use self::{
    budget::Budget,
    shared_state::SharedState,
    sync::{DropSignal, warn_once},
    timer::LazyTimer,
};
#[cfg(feature = "tokio")]
pub use self::{thread::RuntimeThread, tokio::TokioRuntime};

/// The async runtime: a clock, timers and background tasks.
///
/// This crate uses no other clock, so a simulated runtime makes every run repeatable.
#[auto_impl(Arc)]
pub trait Runtime: fmt::Debug + Send + Sync + 'static {
    /// The time that decides whether a lock is valid. It never goes back, and runs at the rate of
    /// real time.
    ///
    /// It should include the time in which the machine is suspended. Otherwise a holder that wakes
    /// up relies on a lock that has long expired. It must not follow the wall clock, because a jump
    /// would end all timeouts early.
    fn now(&self) -> Moment;

    /// Resolves when [`now`](Self::now) has reached `deadline`, or a little later.
    ///
    /// The future may be created on one runtime and polled on another one, after the first has
    /// ended.
    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()>;

    /// Runs a task in the background until it completes or the runtime ends.
    ///
    /// # Errors
    ///
    /// [`NoRuntime`] if there is no runtime to run it on.
    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime>;

    /// Runs a task after the runtime has shut down, for example on another thread.
    ///
    /// Destructors use this to release each lock at the end of a program. By default the task is
    /// dropped, and the locks are free when their TTL has passed.
    fn finish(&self, task: BoxFuture<'static, ()>) {
        drop(task);
    }

    /// The date and time. It identifies the runs of [`once_per_tick`](crate::Redlock::once_per_tick), and is
    /// a part of a lock's [`Holder`](crate::Holder). The validity of a lock never depends on it.
    #[expect(clippy::disallowed_methods, reason = "this is the port")]
    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    /// The name of this process as the holder of a lock: `<host>/<process ID>`.
    fn process_name(&self) -> String {
        let host = gethostname::gethostname();
        format!("{}/{}", host.to_string_lossy(), process::id())
    }
}

/// The error returned when there is no async runtime, or it has no timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a lock needs an async runtime with timers, and none is running here")]
pub struct NoRuntime;
