//! The only thread that this library starts.

use std::{
    io, process,
    sync::{Arc, Mutex, OnceLock, Weak, atomic::AtomicBool, mpsc},
    thread,
};

use futures::{channel::oneshot, future::BoxFuture};
use tokio::runtime::{Builder, Handle};

use super::{NoRuntime, locked, warn_once};

/// A handle to the thread that all clients of a process share. Its tokio runtime renews locks while
/// the program's runtime is blocked, releases them after that has ended, and runs the blocking API.
///
/// The thread starts when it is first needed. It ends when all handles that have used it are gone,
/// and all tasks from [`spawn`](super::Runtime::spawn) have completed.
#[derive(Clone, Debug, Default)]
pub struct RuntimeThread(Arc<OnceLock<Arc<Running>>>);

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
        let running = Slot::of(process::id()).thread()?;
        Ok(&self.0.get_or_init(|| running).runtime)
    }

    /// Runs a task to its end.
    pub(super) fn run(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        let runtime = self.handle().map_err(|error| {
            let risk = "so a blocked runtime can lose locks, and an exit releases none";
            warn_once(
                &HAS_WARNED,
                &format!("cannot start a thread, {risk}: {error}"),
            );
            NoRuntime
        })?;
        let keep_running = self.clone();
        runtime.spawn(async move {
            task.await;
            drop(keep_running);
        });
        Ok(())
    }
}

/// Where a process finds its thread. A forked child adds a slot of its own, because it inherits
/// its parent's slot without the thread, and perhaps with the mutex locked.
struct Slot {
    process: u32,
    running: Mutex<Weak<Running>>,
    next: OnceLock<Box<Self>>,
}

impl Slot {
    fn of(process: u32) -> &'static Self {
        static FIRST: OnceLock<Box<Slot>> = OnceLock::new();
        let new = || {
            Box::new(Self {
                process,
                running: Mutex::default(),
                next: OnceLock::new(),
            })
        };
        let mut slot = FIRST.get_or_init(new);
        while slot.process != process {
            slot = slot.next.get_or_init(new);
        }
        slot
    }

    /// Returns the thread, or starts a new one if it has ended or is about to.
    fn thread(&self) -> io::Result<Arc<Running>> {
        let mut current = locked(&self.running);
        if let Some(running) = current.upgrade() {
            return Ok(running);
        }
        let running = Arc::new(start()?);
        *current = Arc::downgrade(&running);
        Ok(running)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A real fork would need unsafe code, so this uses IDs that no process has.
    #[test]
    fn a_forked_child_needs_neither_the_thread_nor_the_mutex_of_its_parent() {
        let parent = Slot::of(u32::MAX);
        let of_parent = parent.thread().unwrap();
        let _locked_during_the_fork = locked(&parent.running);
        let child = || Slot::of(u32::MAX - 1).thread().unwrap();
        let of_child = child();
        assert_ne!(of_child.runtime.id(), of_parent.runtime.id());
        assert_eq!(of_child.runtime.id(), child().runtime.id());
    }
}
