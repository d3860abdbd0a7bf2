//! The record of one run.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::channel::oneshot;
use redlock_core::{Guard, Moment, Release, Token};
use redlock_testkit::SimRuntime;

use super::holders::{Hold, Holders};
use super::{Access, Kind, Violation};

/// Collects the events, holders and violations of one run. Clones share the record.
#[derive(Clone)]
pub(crate) struct Recorder {
    seed: u64,
    sim: SimRuntime,
    state: Arc<Mutex<State>>,
}

/// The result of one run.
pub(crate) struct RunOutcome {
    /// The first violation of each kind, in the order in which they occurred.
    pub(crate) violations: Vec<Violation>,
    pub(crate) events: BTreeMap<&'static str, u64>,
    pub(crate) hash: u64,
    pub(crate) steps: u64,
    pub(crate) log: Vec<String>,
}

#[derive(Default)]
struct State {
    events: BTreeMap<&'static str, u64>,
    holders: Holders,
    violations: Vec<Violation>,
    alarm: Option<oneshot::Sender<()>>,
}

impl Recorder {
    pub(super) fn new(seed: u64) -> Self {
        let recorder = Self {
            seed,
            sim: SimRuntime::new(seed),
            state: Arc::default(),
        };
        let hook = recorder.clone();
        let note_promises = move || hook.state().holders.note_promises(hook.sim.now());
        recorder.sim.after_each_step(note_promises);
        recorder
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    pub(crate) fn sim(&self) -> &SimRuntime {
        &self.sim
    }

    /// Counts an event, so that a test can check that its scenario reaches this case.
    pub(crate) fn saw(&self, event: &'static str) {
        self.saw_times(event, 1);
    }

    pub(crate) fn saw_times(&self, event: &'static str, times: u64) {
        if times > 0 {
            *self.state().events.entry(event).or_default() += times;
        }
    }

    /// Checks that no other guard holds a resource of this one. The hold ends with the guard's
    /// validity, even if a loss is reported earlier. `holder` is the number of the task or process,
    /// for messages.
    pub(crate) fn acquired(&self, holder: usize, guard: &Guard) {
        self.acquired_until(holder, guard, Moment::ORIGIN);
    }

    /// Like `acquired`, for a lock that outlasts its guard: a lease, or a minimum hold time.
    pub(crate) fn acquired_until(&self, holder: usize, guard: &Guard, kept_until: Moment) {
        for resource in guard.resources() {
            let hold = Hold::new(holder, guard, Access::Exclusive, kept_until);
            self.add_hold(resource.as_str(), hold);
        }
    }

    /// Like `acquired`, for the semaphore or reader-writer lock with this name.
    pub(crate) fn acquired_as(&self, holder: usize, guard: &Guard, name: &str, access: Access) {
        self.add_hold(name, Hold::new(holder, guard, access, Moment::ORIGIN));
    }

    /// Releases a guard that may have been lost, which ends its hold before the promised time.
    pub(crate) async fn release(&self, guard: Guard) -> Release {
        self.gives_up(guard.token());
        guard.release().await
    }

    /// Like `release`, for a lease that the caller is about to release.
    pub(crate) fn gives_up(&self, token: &Token) {
        self.state().holders.give_up(token);
    }

    /// Allows a next holder before the promised end of a lock that has lost its majority.
    pub(crate) fn nodes_lose_data(&self) {
        self.state().holders.nodes_lose_data = true;
    }

    /// Forgets the guards of a holder. Their records would keep its background tasks alive.
    pub(crate) fn exited(&self, holder: usize) {
        self.state().holders.remove(holder);
    }

    /// Records a violation.
    pub(crate) fn fail(&self, kind: Kind, message: impl fmt::Display) {
        let now = self.sim.now().since_origin();
        let mut state = self.state();
        if state.violations.iter().all(|known| known.kind != kind) {
            let message = format!("{message} (at {now:?})");
            state.violations.push(Violation::new(kind, message));
        }
        // Dropping the sender completes the alarm.
        state.alarm = None;
    }

    /// Records the violation that a check has returned, if any.
    pub(crate) fn report(&self, violation: Option<Violation>) {
        if let Some(Violation { kind, message }) = violation {
            self.fail(kind, message);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.state().violations.is_empty()
    }

    /// Completes at the next violation, so that a workload can stop early. A run has one alarm.
    pub(crate) fn alarm(&self) -> oneshot::Receiver<()> {
        let (sender, alarm) = oneshot::channel();
        self.state().alarm = Some(sender);
        alarm
    }

    /// Ends the run.
    pub(super) fn finish(self) -> RunOutcome {
        let state = std::mem::take(&mut *self.state());
        let outcome = RunOutcome {
            violations: state.violations,
            events: state.events,
            hash: self.sim.log_hash(),
            steps: self.sim.steps(),
            log: self.sim.log_lines(),
        };
        self.sim.shutdown();
        outcome
    }

    fn add_hold(&self, name: &str, hold: Hold) {
        let now = self.sim.now();
        self.report(
            self.sim
                .without_stalls(|| self.state().holders.add(name, hold, now)),
        );
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Recorder of seed {}", self.seed)
    }
}
