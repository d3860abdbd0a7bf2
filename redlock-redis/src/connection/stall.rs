//! Decides what is still sent to a server that has stopped responding.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::locked;

use crate::adapter::Command;

/// Whether a connection's server is unresponsive.
#[derive(Default)]
pub(super) struct Stall {
    is_active: AtomicBool,
    /// The fingerprints of the releases that have been sent during this stall.
    releases: Mutex<BTreeSet<u64>>,
}

impl Stall {
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    pub(super) fn begin(&self) {
        self.is_active.store(true, Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.is_active.store(false, Ordering::Relaxed);
        locked(&self.releases).clear();
    }

    /// Returns how long to wait for the reply to `command`, or `None` if it shouldn't be sent.
    ///
    /// During a stall, queueing more commands would only use up memory. Each release is still sent
    /// once, because the server reads some buffered commands even after this process has exited.
    pub(super) fn admit(&self, command: &Command<'_>, max_wait: Duration) -> Option<Duration> {
        if !self.is_active() {
            return Some(max_wait);
        }
        let is_new = locked(&self.releases).insert(command.release_fingerprint()?);
        is_new.then(|| max_wait.min(WRITE_TIME))
    }
}

/// How long the client library gets to write a command that is unlikely to be answered.
const WRITE_TIME: Duration = Duration::from_millis(100);
