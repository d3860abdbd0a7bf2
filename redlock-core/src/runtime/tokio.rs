use std::{
    future::poll_fn,
    panic::catch_unwind,
    sync::{Mutex, OnceLock, PoisonError},
    task::Poll,
    thread,
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Either, Shared},
};
use tokio::{
    runtime::{Builder, Handle, Id},
    time::{Instant, Sleep, sleep_until},
};

use super::{
    NoRuntime, Runtime,
    suspend::{moment_of, read_clock, timer_at},
};
use crate::proto::Moment;

/// The tokio runtime of the caller.
///
/// It uses tokio's clock, which tests can pause, and adds the time in which the machine was suspended.
///
/// The background tasks of a `Redlock` run on the runtime on which it was first used. If that
/// runtime shuts down, they move to the next runtime that uses the `Redlock`. So create one
/// `Redlock` for each runtime, or make sure that the first is never idle.
#[derive(Debug, Default)]
pub struct TokioRuntime {
    /// The fallback runtime for calls from threads outside any runtime.
    home: OnceLock<Handle>,
    /// The latest shared timer, with its runtime and its deadline.
    timer: Mutex<Option<(Id, Instant, Shared<Sleep>)>>,
}

impl TokioRuntime {
    /// Creates an adapter for the current tokio runtime or, if there is none, the first one that
    /// uses it.
    #[must_use]
    pub fn new() -> Self {
        let home = Handle::try_current().map(OnceLock::from).unwrap_or_default();
        Self { home, timer: Mutex::default() }
    }

    /// Returns a timer that fires shortly before `deadline`, or at it.
    ///
    /// Nearly all timeouts are cancelled long before they end. Sharing a timer spares them the work of starting one, for
    /// which tokio may have to wake another thread.
    fn shared_timer(&self, on: &Handle, deadline: Instant) -> Shared<Sleep> {
        let mut timer = self.timer.lock().unwrap_or_else(PoisonError::into_inner);
        timer.take_if(|(id, at, _)| {
            *id != on.id() || *at > deadline || deadline - *at > SHARED_WITHIN
        });
        timer.get_or_insert_with(|| (on.id(), deadline, sleep_on(on, deadline).shared())).2.clone()
    }

    fn handle(&self) -> Result<Handle, NoRuntime> {
        match Handle::try_current() {
            Ok(here) => {
                self.home.get_or_init(|| here.clone());
                Ok(here)
            }
            Err(_) => self.home.get().cloned().ok_or(NoRuntime),
        }
    }
}

impl Runtime for TokioRuntime {
    #[expect(clippy::disallowed_methods, reason = "this is the port")]
    fn now(&self) -> Moment {
        moment_of(Instant::now().into_std())
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        match (self.handle(), timer_at(deadline)) {
            (Ok(handle), Some(deadline)) => {
                let shared = self.shared_timer(&handle, deadline.into());
                Box::pin(sleep_anywhere(handle, shared, deadline.into()))
            }
            (Ok(_), None) => Box::pin(std::future::pending()),
            // Without a runtime there are no timers, so return at once rather than hang.
            (Err(_), _) => Box::pin(std::future::ready(())),
        }
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        let handle = self.handle()?;
        if !has_timers(&handle) {
            return Err(NoRuntime);
        }
        drop(handle.spawn(task));
        Ok(())
    }

    /// Uses a thread with its own runtime.
    fn finish(&self, task: BoxFuture<'static, ()>) {
        let work = move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                runtime.block_on(task);
                // Simply dropping the runtime would block on pending DNS lookups.
                runtime.shutdown_background();
            }
        };
        // If the thread cannot be spawned, the task is dropped and the locks expire on their own.
        drop(thread::Builder::new().name("redlocks".to_owned()).spawn(work));
    }
}

/// Whether the runtime was built with `enable_time`. Tokio has no query for this, so create a timer
/// and see whether it panics.
fn has_timers(handle: &Handle) -> bool {
    catch_unwind(|| drop(sleep_on(handle, read_clock().into()))).is_ok()
}

/// Sleeps until `deadline`, moving the timer to whichever runtime polls the future. A timer left
/// behind would panic if its runtime shut down, or never fire if that runtime were idle.
async fn sleep_anywhere(mut on: Handle, shared: Shared<Sleep>, deadline: Instant) {
    let mut timer = Either::Left(shared);
    loop {
        let moved_to = poll_fn(|cx| match Handle::try_current() {
            Ok(here) if here.id() != on.id() => Poll::Ready(Some(here)),
            _ => timer.poll_unpin(cx).map(|()| None),
        });
        match (moved_to.await, &timer) {
            (Some(here), _) => on = here,
            (None, Either::Left(_)) => {}
            (None, Either::Right(_)) => return,
        }
        timer = Either::Right(Box::pin(sleep_on(&on, deadline)));
    }
}

fn sleep_on(runtime: &Handle, deadline: Instant) -> Sleep {
    let _inside = runtime.enter();
    sleep_until(deadline)
}

/// Deadlines that are at most this far apart share a timer: half of the shortest default node timeout.
const SHARED_WITHIN: Duration = Duration::from_millis(50);
