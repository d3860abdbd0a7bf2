//! The recorder, to which workloads report what happens during a run.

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

/// Collects a run's events, holders and violations. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Recorder {
    seed: u64,
    sim: SimRuntime,
    state: Arc<Mutex<State>>,
}

/// The result of one run.
pub(crate) struct RunOutcome {
    /// The first violation of each kind, in chronological order.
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
        let record_promises = move || hook.state().holders.record_promises(hook.sim.now());
        recorder.sim.after_each_step(record_promises);
        recorder
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    pub(crate) fn sim(&self) -> &SimRuntime {
        &self.sim
    }

    /// Counts an event so that tests can assert that the scenario covers it.
    pub(crate) fn saw(&self, event: &'static str) {
        self.saw_times(event, 1);
    }

    pub(crate) fn saw_times(&self, event: &'static str, times: u64) {
        if times > 0 {
            *self.state().events.entry(event).or_default() += times;
        }
    }

    /// Records an acquisition and checks that no other guard holds any of its resources.
    ///
    /// Unless it's released, the hold lasts until the guard's validity expires, even if a loss is
    /// reported earlier. `holder` identifies the task or process in failure messages.
    pub(crate) fn acquired(&self, holder: usize, guard: &Guard) {
        self.acquired_until(holder, guard, Moment::ORIGIN);
    }

    /// Records an acquisition that outlives its guard, because of a lease or a minimum hold time.
    pub(crate) fn acquired_until(&self, holder: usize, guard: &Guard, kept_until: Moment) {
        for resource in guard.resources() {
            let hold = Hold::new(holder, guard, Access::Exclusive, kept_until);
            self.add_hold(resource.as_str(), hold);
        }
    }

    /// Records an acquisition of the named semaphore or reader-writer lock.
    pub(crate) fn acquired_as(&self, holder: usize, guard: &Guard, name: &str, access: Access) {
        self.add_hold(name, Hold::new(holder, guard, access, Moment::ORIGIN));
    }

    /// Releases a guard. Even if the lock was already lost, this waives its promised validity.
    pub(crate) async fn release(&self, guard: Guard) -> Release {
        self.waive_validity(guard.token());
        guard.release().await
    }

    /// Waives the promised validity of a lease that the caller is about to release.
    pub(crate) fn waive_validity(&self, token: &Token) {
        self.state().holders.give_up(token);
    }

    /// Allows a new holder within a lock's promised validity if that lock has lost its quorum.
    pub(crate) fn allow_data_loss(&self) {
        self.state().holders.allow_data_loss = true;
    }

    /// Stops tracking a holder's guards, which would otherwise keep its background tasks alive.
    pub(crate) fn exited(&self, holder: usize) {
        self.state().holders.remove(holder);
    }

    /// Records a violation, keeping only the first of each kind.
    pub(crate) fn fail(&self, kind: Kind, message: impl fmt::Display) {
        let now = self.sim.now().since_origin();
        let mut state = self.state();
        if state.violations.iter().all(|known| known.kind != kind) {
            let message = format!("{message} (at {now:?})");
            state.violations.push(Violation::new(kind, message));
        }
        // Dropping the sender fires the alarm.
        state.alarm = None;
    }

    /// Records the violation returned by a check, if any.
    pub(crate) fn report(&self, violation: Option<Violation>) {
        if let Some(Violation { kind, message }) = violation {
            self.fail(kind, message);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.state().violations.is_empty()
    }

    /// Returns a future that completes on the next violation, so that a workload can stop early.
    /// Only one alarm can be active per run.
    pub(crate) fn alarm(&self) -> oneshot::Receiver<()> {
        let (sender, alarm) = oneshot::channel();
        self.state().alarm = Some(sender);
        alarm
    }

    /// Shuts down the simulation and returns the outcome.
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
