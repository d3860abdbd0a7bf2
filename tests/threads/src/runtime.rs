//! An async runtime in virtual time that gives every task its own thread.

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    panic,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{AbortHandle, BoxFuture, LocalBoxFuture, abortable},
};
use redlock_core::{Moment, NoRuntime, Runtime};

use crate::scheduler::{
    StallingScheduler, before_lock, fail, fire_next_timer, log, now, preemption_point, timer,
};

pub type Scenario = fn() -> LocalBoxFuture<'static, ()>;

/// Runs `scenario` once for each seed, and exits the process if an execution fails.
pub fn explore(name: &'static str, scenario: Scenario, seeds: Range<u64>) {
    redlock_core::BEFORE_LOCK.get_or_init(|| before_lock);
    // A hook also sees the panics that the library catches.
    panic::set_hook(Box::new(|info| fail(info)));
    let mut config = shuttle::Config::new();
    config.stack_size = 1 << 20;
    config.failure_persistence = shuttle::FailurePersistence::None;
    shuttle::Runner::new(StallingScheduler::new(name, seeds), config).run(move || {
        RUNTIME_TASKS.set(Some(Vec::new()));
        drop(spawn_thread(scenario()));
        run_clock();
    });
}

/// Spawns a task that is dropped, on its own thread, if the runtime shuts down. The receiver
/// resolves once the task is gone.
pub fn spawn(task: impl Future<Output = ()> + 'static) -> oneshot::Receiver<()> {
    let (done, abort) = spawn_thread(task);
    RUNTIME_TASKS.with_borrow_mut(|tasks| match tasks {
        Some(tasks) => tasks.push(abort),
        None => abort.abort(),
    });
    done
}

/// Cancels every task except for the scenario itself.
pub fn shut_down() {
    log("shuts down the runtime");
    for task in RUNTIME_TASKS.take().unwrap_or_default() {
        task.abort();
    }
}

pub fn is_shut_down() -> bool {
    RUNTIME_TASKS.with_borrow(Option::is_none)
}

pub fn sleep(duration: Duration) -> impl Future<Output = ()> {
    sleep_until(now() + duration)
}

/// Sleeps until `deadline`, or yields once if it has already passed.
pub async fn sleep_until(deadline: Duration) {
    if deadline <= now() {
        shuttle::future::yield_now().await;
    } else {
        let _ = timer(deadline).await;
    }
}

/// The library's view of this runtime.
#[derive(Clone, Debug, Default)]
pub struct ThreadedRuntime(Arc<()>);

impl ThreadedRuntime {
    pub fn has_clones(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Runtime for ThreadedRuntime {
    fn now(&self) -> Moment {
        preemption_point();
        let now = Moment::from_duration(now());
        preemption_point();
        now
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        sleep_until(deadline.since_origin()).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        // Like Tokio, a runtime that is shutting down accepts the task and drops it.
        if !is_shut_down() {
            drop(spawn(task));
        }
        Ok(())
    }

    /// Runs the task inline, because the caller is about to block the only real thread on it.
    fn finish(&self, task: BoxFuture<'static, ()>) {
        let mut task = pin!(task);
        while task.as_mut().now_or_never().is_none() {
            preemption_point();
        }
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000) + now()
    }

    fn process_name(&self) -> String {
        "test".to_owned()
    }
}

thread_local! {
    /// The tasks to cancel at shutdown, or `None` afterward.
    static RUNTIME_TASKS: RefCell<Option<Vec<AbortHandle>>> = const { RefCell::new(None) };
    static LIVE_THREADS: Cell<usize> = const { Cell::new(0) };
}

/// Fires a timer whenever the scheduler picks this thread, until all other threads have exited.
fn run_clock() {
    loop {
        shuttle::thread::yield_now();
        if LIVE_THREADS.get() == 0 {
            return;
        }
        if !fire_next_timer() || now() > TIME_LIMIT {
            fail("hang: a task never completes");
        }
    }
}

fn spawn_thread(task: impl Future<Output = ()> + 'static) -> (oneshot::Receiver<()>, AbortHandle) {
    let (task, abort) = abortable(task);
    let (running, done) = oneshot::channel();
    LIVE_THREADS.set(LIVE_THREADS.get() + 1);
    shuttle::future::spawn_local(async move {
        let _ = task.await;
        LIVE_THREADS.set(LIVE_THREADS.get() - 1);
        drop(running);
    });
    (done, abort)
}

/// In virtual time.
const TIME_LIMIT: Duration = Duration::from_secs(500);
