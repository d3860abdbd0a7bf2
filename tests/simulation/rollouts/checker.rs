//! The rules that must hold during a rollout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use redlock_core::{Error, Fence, Guard, LossSignal, Moment, Resource};
use redlock_testkit::SimRuntime;

use crate::TWO_HOLDERS;

pub(super) const FAILED_CALL: &str = "a call has failed";
pub(super) const JOB_RAN_TWICE: &str = "a job has run twice";
pub(super) const TOKEN_WENT_BACK: &str = "a fencing token has not grown";

/// Receives the results of all processes, and keeps the first violation.
pub(super) struct Checker {
    sim: SimRuntime,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    holders: BTreeMap<Resource, Holder>,
    fences: BTreeMap<Resource, Fence>,
    finished_ticks: BTreeSet<u64>,
    violation: Option<String>,
    coverage: BTreeMap<&'static str, u64>,
}

/// The latest holder of a resource.
struct Holder {
    signal: LossSignal,
    /// The lock is held until then even without its guard.
    kept_until: Moment,
}

impl Checker {
    pub(super) fn new(sim: &SimRuntime) -> Self {
        Self {
            sim: sim.clone(),
            state: Mutex::default(),
        }
    }

    /// An invalid lock never becomes valid again, so two holders can only begin with a new guard.
    pub(super) fn acquired(&self, guard: &Guard, kept_until: Moment) {
        let resource = guard.resource();
        let signal = guard.loss();
        let holder = Holder { signal, kept_until };
        let previous = self.state().holders.insert(resource.clone(), holder);
        if previous.is_some_and(|last| last.signal.is_valid() || self.sim.now() < last.kept_until) {
            self.fail(format!("two processes hold {resource:?} {TWO_HOLDERS}"));
        }
    }

    pub(super) fn issued(&self, resource: &Resource, fence: Fence) {
        let previous = self.state().fences.insert(resource.clone(), fence);
        if let Some(last) = previous.filter(|last| fence <= *last) {
            self.fail(format!(
                "{TOKEN_WENT_BACK}: {resource:?} has {fence} after {last}"
            ));
        }
    }

    pub(super) fn job_finished(&self, tick: u64) {
        let is_first = self.state().finished_ticks.insert(tick);
        if !is_first {
            self.fail(format!("{JOB_RAN_TWICE}: tick {tick}"));
        }
    }

    /// Counts the event that a call returns. Any error is a violation.
    pub(super) fn returned(&self, result: Result<&'static str, Error>) {
        match result {
            Ok(event) => self.count(event),
            Err(error) => self.fail(format!("{FAILED_CALL}: {error}")),
        }
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.state().coverage.entry(event).or_default() += 1;
    }

    /// The first violation, and how often each event has occurred.
    pub(super) fn results(&self) -> (Option<String>, BTreeMap<&'static str, u64>) {
        let state = self.state();
        (state.violation.clone(), state.coverage.clone())
    }

    fn fail(&self, violation: String) {
        self.sim.note(format_args!("{violation}"));
        self.state().violation.get_or_insert(violation);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}
