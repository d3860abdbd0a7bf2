//! An observer that records events: [`EventLog`].

use std::{
    mem,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
};

use redlocks::observe::{
    AcquireFailed, AcquireFailure, Acquired, Adopted, AttemptFinished, Detached, ExtendFailed,
    Extended, JobFinished, KeyRestored, LeadershipChanged, LongWait, Lost, NodeFailed,
    NodeRecovered, Observer, ReleaseFinished, Released, WaitFinished, WaitStarted, Warning,
};

use crate::support::SECOND;

/// Records each event as a line, and its `Debug` output.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    lines: Mutex<Vec<String>>,
    shown: Mutex<String>,
    held: AtomicI64,
    waiters: AtomicI64,
}

impl EventLog {
    fn note(&self, line: String, event: &dyn std::fmt::Debug) {
        self.lines.lock().unwrap().push(line);
        self.shown.lock().unwrap().push_str(&format!("{event:?}\n"));
    }

    /// Returns the events since the last call, except those of finished releases, which come from
    /// the background.
    pub(crate) fn read(&self) -> Vec<String> {
        let mut lines = mem::take(&mut *self.lines.lock().unwrap());
        lines.retain(|line| !line.starts_with("freed"));
        lines
    }

    pub(crate) fn read_all(&self) -> Vec<String> {
        mem::take(&mut *self.lines.lock().unwrap())
    }

    pub(crate) fn count(&self, start: &str) -> usize {
        self.lines
            .lock()
            .unwrap()
            .iter()
            .filter(|line| line.starts_with(start))
            .count()
    }

    /// The `Debug` output of each event.
    pub(crate) fn shown(&self) -> Vec<String> {
        self.shown
            .lock()
            .unwrap()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// The numbers of held locks and of waiting calls.
    pub(crate) fn gauges(&self) -> (i64, i64) {
        (
            self.held.load(Ordering::Relaxed),
            self.waiters.load(Ordering::Relaxed),
        )
    }
}

#[deny(clippy::missing_trait_methods)]
impl Observer for EventLog {
    fn warning(&self, event: &Warning) {
        self.note("warned".to_owned(), event);
    }

    fn attempt_finished(&self, event: &AttemptFinished<'_>) {
        let AttemptFinished {
            number,
            failure,
            holder,
            remaining,
            ..
        } = event;
        let outcome = failure.map_or("granted", AcquireFailure::name);
        assert_eq!(holder.is_some(), remaining.is_some(), "{event:?}");
        let until = remaining
            .map(|remaining| format!(" for {remaining:?}"))
            .unwrap_or_default();
        self.note(format!("attempted {number} {outcome}{until}"), event);
    }

    fn wait_started(&self, event: &WaitStarted<'_>) {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        self.note("waiting".to_owned(), event);
    }

    fn long_wait(&self, event: &LongWait<'_>) {
        self.note(format!("waiting for {:?}", event.time), event);
    }

    fn wait_finished(&self, event: &WaitFinished<'_>) {
        self.waiters.fetch_sub(1, Ordering::Relaxed);
        self.note(format!("waited {:?}", event.time), event);
    }

    fn acquired(&self, event: &Acquired<'_>) {
        self.held.fetch_add(1, Ordering::Relaxed);
        let Acquired {
            attempts,
            waited,
            validity,
            ..
        } = event;
        self.note(
            format!("acquired by {attempts} in {waited:?} for {validity:?}"),
            event,
        );
    }

    fn acquire_failed(&self, event: &AcquireFailed<'_>) {
        let reason = event.reason.name();
        let attempts = event.attempts;
        let waited = event.waited;
        self.note(
            format!("gave up {reason} after {attempts} in {waited:?}"),
            event,
        );
    }

    fn adopted(&self, event: &Adopted<'_>) {
        self.held.fetch_add(1, Ordering::Relaxed);
        self.note(format!("adopted for {:?}", event.validity), event);
    }

    fn extended(&self, event: &Extended<'_>) {
        let by = event.by.name();
        let remaining = event.remaining;
        let validity = event.validity;
        self.note(
            format!("extended by {by} with {remaining:?} left for {validity:?}"),
            event,
        );
    }

    fn extend_failed(&self, event: &ExtendFailed<'_>) {
        self.note(format!("not extended by {}", event.by.name()), event);
    }

    fn key_restored(&self, event: &KeyRestored<'_>) {
        self.note(format!("restored {}", event.label), event);
    }

    fn lost(&self, event: &Lost<'_>) {
        self.held.fetch_sub(1, Ordering::Relaxed);
        let Lost { reason, held, .. } = event;
        assert!(event.remaining <= SECOND, "{event:?}");
        self.note(format!("lost {reason:?} after {held:?}"), event);
    }

    fn released(&self, event: &Released<'_>) {
        self.held.fetch_sub(1, Ordering::Relaxed);
        self.note(
            format!(
                "released after {:?} with {:?} left",
                event.held, event.remaining
            ),
            event,
        );
    }

    fn detached(&self, event: &Detached<'_>) {
        self.held.fetch_sub(1, Ordering::Relaxed);
        self.note(format!("detached after {:?}", event.held), event);
    }

    fn release_finished(&self, event: &ReleaseFinished<'_>) {
        self.note(format!("freed {:?}", event.outcome), event);
    }

    fn node_failed(&self, event: &NodeFailed<'_>) {
        self.note(
            format!("failed {} {:?}", event.error.label(), event.error.kind()),
            event,
        );
    }

    fn node_recovered(&self, event: &NodeRecovered<'_>) {
        self.note("node recovered".to_owned(), event);
    }

    fn leadership_changed(&self, event: &LeadershipChanged<'_>) {
        self.note(format!("leader {}", event.is_leader), event);
    }

    fn job_finished(&self, event: &JobFinished<'_>) {
        self.note(format!("job {}", event.outcome.name()), event);
    }
}
