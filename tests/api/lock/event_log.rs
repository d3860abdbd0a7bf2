//! Provides [`EventLog`], an observer that records events for tests to assert on.

use std::{
    mem,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
};

use redlocks::observe::{
    AcquireFailure, Event, EventKind, NodeFailed, NodeRecovered, Observer, Warning,
};

use crate::support::SECOND;

/// Records a one-line summary and the `Debug` output for each event.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    lines: Mutex<Vec<String>>,
    debug_output: Mutex<String>,
    held: AtomicI64,
    waiters: AtomicI64,
}

impl EventLog {
    fn record(&self, line: String, event: &dyn std::fmt::Debug) {
        self.lines.lock().unwrap().push(line);
        self.debug_output
            .lock()
            .unwrap()
            .push_str(&format!("{event:?}\n"));
    }

    /// Drains the summaries recorded so far, omitting `ReleaseFinished` events because those are
    /// emitted in the background.
    pub(crate) fn read(&self) -> Vec<String> {
        let mut lines = mem::take(&mut *self.lines.lock().unwrap());
        lines.retain(|line| !line.starts_with("freed"));
        lines
    }

    pub(crate) fn read_all(&self) -> Vec<String> {
        mem::take(&mut *self.lines.lock().unwrap())
    }

    pub(crate) fn count(&self, prefix: &str) -> usize {
        self.lines
            .lock()
            .unwrap()
            .iter()
            .filter(|line| line.starts_with(prefix))
            .count()
    }

    /// Returns the `Debug` output for every event.
    pub(crate) fn debug_output(&self) -> Vec<String> {
        self.debug_output
            .lock()
            .unwrap()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Returns the number of held locks and the number of waiters.
    pub(crate) fn gauges(&self) -> (i64, i64) {
        (
            self.held.load(Ordering::Relaxed),
            self.waiters.load(Ordering::Relaxed),
        )
    }
}

#[deny(clippy::missing_trait_methods)]
impl Observer for EventLog {
    fn attached(&self) {}

    fn event(&self, event: &Event<'_>) {
        let line = match event.kind {
            EventKind::AttemptFinished {
                number,
                failure,
                holder,
                remaining,
                ..
            } => {
                let outcome = failure.map_or("granted", AcquireFailure::name);
                assert_eq!(holder.is_some(), remaining.is_some(), "{event:?}");
                let suffix = remaining
                    .map(|remaining| format!(" for {remaining:?}"))
                    .unwrap_or_default();
                format!("attempted {number} {outcome}{suffix}")
            }
            EventKind::WaitStarted { .. } => {
                self.waiters.fetch_add(1, Ordering::Relaxed);
                "waiting".to_owned()
            }
            EventKind::LongWait { elapsed, .. } => format!("waiting for {elapsed:?}"),
            EventKind::WaitFinished { elapsed, .. } => {
                self.waiters.fetch_sub(1, Ordering::Relaxed);
                format!("waited {elapsed:?}")
            }
            EventKind::Acquired {
                attempts,
                waited,
                validity,
                ..
            } => {
                self.held.fetch_add(1, Ordering::Relaxed);
                format!("acquired by {attempts} in {waited:?} for {validity:?}")
            }
            EventKind::AcquireFailed {
                reason,
                attempts,
                waited,
                ..
            } => format!("gave up {} after {attempts} in {waited:?}", reason.name()),
            EventKind::Adopted { validity, .. } => {
                self.held.fetch_add(1, Ordering::Relaxed);
                format!("adopted for {validity:?}")
            }
            EventKind::Extended {
                source,
                remaining,
                validity,
                ..
            } => {
                let source = source.name();
                format!("extended by {source} with {remaining:?} left for {validity:?}")
            }
            EventKind::ExtendFailed { source, .. } => format!("not extended by {}", source.name()),
            EventKind::KeyRestored { label, .. } => format!("restored {label}"),
            EventKind::Lost {
                reason,
                held,
                remaining,
                ..
            } => {
                self.held.fetch_sub(1, Ordering::Relaxed);
                assert!(remaining <= SECOND, "{event:?}");
                format!("lost {reason:?} after {held:?}")
            }
            EventKind::Released {
                held, remaining, ..
            } => {
                self.held.fetch_sub(1, Ordering::Relaxed);
                format!("released after {held:?} with {remaining:?} left")
            }
            EventKind::Detached { held, .. } => {
                self.held.fetch_sub(1, Ordering::Relaxed);
                format!("detached after {held:?}")
            }
            EventKind::ReleaseFinished { outcome, .. } => format!("freed {outcome:?}"),
            EventKind::LeadershipChanged { is_leader, .. } => format!("leader {is_leader}"),
            EventKind::JobCreated { .. } => "created job".to_owned(),
            EventKind::JobFinished { outcome, .. } => format!("job {}", outcome.name()),
            other => format!("{other:?}"),
        };
        self.record(line, event);
    }

    fn warning(&self, event: &Warning) {
        self.record("warned".to_owned(), event);
    }

    fn node_failed(&self, event: &NodeFailed<'_>) {
        self.record(
            format!("failed {} {:?}", event.error.label(), event.error.kind()),
            event,
        );
    }

    fn node_recovered(&self, event: &NodeRecovered<'_>) {
        self.record("node recovered".to_owned(), event);
    }
}
