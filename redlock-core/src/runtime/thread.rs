//! The only thread that this library starts.

use std::{
    io, process,
    sync::{Mutex, OnceLock, atomic::AtomicBool, mpsc},
    thread,
};

use futures::future::{BoxFuture, pending};
use tokio::{
    runtime::{Builder, Handle},
    task::coop::unconstrained,
};

use super::{NoRuntime, locked, warn_once};

/// A handle to the thread that all clients of a process share. Its tokio runtime renews locks while
/// the program's runtime is blocked, releases them after that has ended, and runs the blocking API.
///
/// The thread starts when it is first needed, and never ends: a node can outlive all clients, with
/// a connection that runs there.
#[derive(Clone, Debug, Default)]
pub struct RuntimeThread(OnceLock<Handle>);

impl RuntimeThread {
    /// Returns the runtime of the thread, and starts it if necessary.
    ///
    /// # Errors
    ///
    /// The error of the operating system, if it has no thread or file descriptor to spare.
    pub fn handle(&self) -> io::Result<&Handle> {
        if let Some(runtime) = self.0.get() {
            return Ok(runtime);
        }
        let runtime = Entry::of(process::id()).thread()?;
        Ok(self.0.get_or_init(|| runtime))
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
        runtime.spawn(unconstrained(task));
        Ok(())
    }
}

/// Where a process finds its thread. A forked child adds an entry of its own, because it inherits
/// its parent's entry without the thread, and perhaps with the mutex locked.
struct Entry {
    process: u32,
    running: Mutex<Option<Handle>>,
    next: OnceLock<Box<Self>>,
}

impl Entry {
    fn of(process: u32) -> &'static Self {
        static FIRST: OnceLock<Box<Entry>> = OnceLock::new();
        let new = || {
            Box::new(Self {
                process,
                running: Mutex::default(),
                next: OnceLock::new(),
            })
        };
        let mut entry = FIRST.get_or_init(new);
        while entry.process != process {
            entry = entry.next.get_or_init(new);
        }
        entry
    }

    /// Returns the runtime of the thread, and starts it if necessary.
    fn thread(&self) -> io::Result<Handle> {
        match &mut *locked(&self.running) {
            Some(runtime) => Ok(runtime.clone()),
            empty => Ok(empty.insert(start()?).clone()),
        }
    }
}

fn start() -> io::Result<Handle> {
    let (started, start) = mpsc::channel();
    // The thread creates the runtime. If it failed to start, the caller would have to drop the
    // runtime, which panics inside another one.
    let work = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            runtime.block_on(pending())
        }
        Err(error) => drop(started.send(Err(error))),
    };
    thread::Builder::new()
        .name("redlocks".to_owned())
        .spawn(work)?;
    start.recv().map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A real fork would need unsafe code, so this uses IDs that no process has.
    #[test]
    fn a_forked_child_needs_neither_the_thread_nor_the_mutex_of_its_parent() {
        let parent = Entry::of(u32::MAX);
        let of_parent = parent.thread().unwrap();
        let _locked_during_the_fork = locked(&parent.running);
        let child = || Entry::of(u32::MAX - 1).thread().unwrap();
        let of_child = child();
        assert_ne!(of_child.id(), of_parent.id());
        assert_eq!(of_child.id(), child().id());
    }
}
