//! The only kind of thread that this library starts.

use std::{
    io,
    sync::{Arc, OnceLock, mpsc},
    thread,
};

use futures::{channel::oneshot, future::BoxFuture};
use tokio::runtime::{Builder, Handle};

use super::NoRuntime;

/// A thread with a tokio runtime. It renews locks while the program's runtime is blocked, releases
/// them after that has ended, and runs the blocking API.
///
/// It starts when it is first needed. It ends when all clones are gone, and all tasks from
/// [`spawn`](super::Runtime::spawn) have completed.
#[derive(Clone, Debug, Default)]
pub struct RuntimeThread(Arc<OnceLock<Running>>);

#[derive(Debug)]
struct Running {
    runtime: Handle,
    /// Dropping it ends the thread.
    _stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Returns the runtime of the thread, and starts it if necessary.
    ///
    /// # Errors
    ///
    /// The error of the operating system, if it has no thread or file descriptor to spare.
    pub fn handle(&self) -> io::Result<&Handle> {
        if let Some(running) = self.0.get() {
            return Ok(&running.runtime);
        }
        // If two callers get here at once, the thread of one of them ends again.
        let running = start()?;
        Ok(&self.0.get_or_init(|| running).runtime)
    }

    /// Runs a task to its end.
    pub(super) fn run(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        let keep_running = self.clone();
        self.handle().map_err(|_| NoRuntime)?.spawn(async move {
            task.await;
            drop(keep_running);
        });
        Ok(())
    }
}

fn start() -> io::Result<Running> {
    let (started, start) = mpsc::channel();
    let (stop, stopped) = oneshot::channel::<()>();
    // The runtime is created and dropped on its own thread, because dropping one on a thread of
    // another runtime panics.
    let work = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            let _ = runtime.block_on(stopped);
            // Dropping the runtime would wait for pending DNS lookups.
            runtime.shutdown_background();
        }
        Err(error) => drop(started.send(Err(error))),
    };
    thread::Builder::new()
        .name("redlocks".to_owned())
        .spawn(work)?;
    Ok(Running {
        runtime: start.recv().map_err(io::Error::other)??,
        _stop: stop,
    })
}
