//! Checks the invariants that must hold during a rollout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use redlock_core::{Error, Fence, Guard, Moment, Resource};

use crate::harness::{Kind, Recorder};

/// Collects results from every process and reports violations to the recorder.
pub(super) struct Checker {
    recorder: Recorder,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    guards: usize,
    fences: BTreeMap<Resource, Fence>,
    finished_ticks: BTreeSet<u64>,
}

impl Checker {
    pub(super) fn new(recorder: &Recorder) -> Self {
        Self {
            recorder: recorder.clone(),
            state: Mutex::default(),
        }
    }

    /// Records an acquisition. Processes come and go, so each guard counts as a separate holder.
    pub(super) fn acquired(&self, guard: &Guard, kept_until: Moment) {
        let mut state = self.state();
        state.guards += 1;
        self.recorder
            .acquired_until(state.guards, guard, kept_until);
    }

    pub(super) fn issued(&self, resource: &Resource, fence: Fence) {
        let previous = self.state().fences.insert(resource.clone(), fence);
        if let Some(last) = previous.filter(|last| fence <= *last) {
            self.recorder.fail(
                Kind::FenceOrder,
                format!("fencing token did not increase: {resource:?} got {fence} after {last}"),
            );
        }
    }

    pub(super) fn job_finished(&self, tick: u64) {
        let is_first = self.state().finished_ticks.insert(tick);
        if !is_first {
            self.recorder.fail(
                Kind::JobRanTwice,
                format!("the job ran twice for tick {tick}"),
            );
        }
    }

    /// Counts the event returned by a call, treating any error as a violation.
    pub(super) fn returned(&self, result: Result<&'static str, Error>) {
        match result {
            Ok(event) => self.count(event),
            Err(error) => self
                .recorder
                .fail(Kind::UnexpectedError, format!("call failed: {error}")),
        }
    }

    pub(super) fn count(&self, event: &'static str) {
        self.recorder.saw(event);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}
