//! Reports how each invocation of a scheduled job ends.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::{
    events::{EventKind, JobOutcome},
    fanout::Nodes,
    types::ResourceSet,
};

/// One invocation of a job. Reports its first outcome to observers, or a failure if it is dropped
/// without one.
#[derive(derive_more::Debug)]
pub(super) struct Invocation {
    #[debug(skip)]
    nodes: Arc<Nodes>,
    resources: ResourceSet,
    is_reported: AtomicBool,
}

impl Invocation {
    pub(super) fn new(nodes: &Arc<Nodes>, resources: &ResourceSet) -> Self {
        Self {
            nodes: Arc::clone(nodes),
            resources: resources.clone(),
            is_reported: AtomicBool::new(false),
        }
    }

    pub(super) fn report(&self, outcome: JobOutcome) {
        if !self.is_reported.swap(true, Ordering::Relaxed) {
            let kind = EventKind::JobFinished { outcome };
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
        self.report(JobOutcome::Failed);
    }
}
