//! Reports how each invocation of a scheduled job ends.

use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use crate::{
    events::{EventKind, JobOutcome},
    fanout::Nodes,
    outcome::Error,
    runtime::locked,
    types::{Moment, ResourceSet},
};

/// One invocation of a job. Reports its first outcome to observers, or a failure if it is dropped
/// without one.
#[derive(derive_more::Debug)]
pub(super) struct Invocation {
    #[debug(skip)]
    nodes: Arc<Nodes>,
    resources: ResourceSet,
    tick: Option<String>,
    /// For a schedule, the attempt's number.
    pub(super) attempt: Option<u32>,
    /// For a schedule, the job's own error, which has no caller to be returned to.
    pub(super) job_error: OnceLock<String>,
    invoked_at: Moment,
    has_started: bool,
    /// The error to report if the invocation is dropped without an outcome.
    error: Mutex<Option<Error>>,
    is_reported: AtomicBool,
}

impl Invocation {
    pub(super) fn new(nodes: &Arc<Nodes>, resources: &ResourceSet, tick: Option<&str>) -> Self {
        Self {
            nodes: Arc::clone(nodes),
            resources: resources.clone(),
            tick: tick.map(str::to_owned),
            attempt: None,
            job_error: OnceLock::new(),
            invoked_at: nodes.now(),
            has_started: false,
            error: Mutex::new(None),
            is_reported: AtomicBool::new(false),
        }
    }

    /// Records that this host runs the job.
    pub(super) fn start(mut self) -> Arc<Self> {
        self.has_started = true;
        Arc::new(self)
    }

    /// Records an error without ending the invocation, since the caller may retry the step.
    pub(super) fn record_error(&self, error: &Error) {
        *locked(&self.error) = Some(error.clone());
    }

    pub(super) fn report(&self, outcome: JobOutcome, error: Option<&Error>) {
        if !self.is_reported.swap(true, Ordering::Relaxed) {
            let kind = EventKind::JobFinished {
                outcome,
                tick: self.tick.as_deref(),
                attempt: self.attempt,
                has_started: self.has_started,
                elapsed: self.nodes.now().duration_since(self.invoked_at),
                error,
                job_error: self.job_error.get().map(String::as_str),
            };
            self.nodes.observers.emit(&self.resources, None, kind);
        }
    }

    /// Ends the invocation without reporting an outcome.
    pub(super) fn dismiss(self) {
        self.is_reported.store(true, Ordering::Relaxed);
    }
}

impl Drop for Invocation {
    fn drop(&mut self) {
        let error = locked(&self.error).take();
        self.report(JobOutcome::Failed, error.as_ref());
    }
}
