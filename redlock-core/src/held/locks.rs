use std::sync::Arc;

use super::{
    fences::FenceCache,
    renewal::{RenewalQueue, Route},
    settings::Settings,
};
use crate::{fanout::Nodes, rules::NodeSet, runtime::Runtime};

/// What all held locks of a `Redlock` share.
pub(crate) struct HeldLocks {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) settings: Settings,
    pub(crate) renewals: Arc<RenewalQueue>,
    pub(crate) backup: Option<Backup>,
    pub(crate) fences: FenceCache,
}

/// The thread and the nodes of the [backup connection](Route::Backup).
pub(crate) struct Backup {
    pub(crate) nodes: Arc<Nodes>,
    /// The nodes that work without the program's runtime.
    reachable: NodeSet,
    pub(super) renewals: Arc<RenewalQueue>,
}

impl HeldLocks {
    /// The nodes of a route, and which of them may get requests.
    pub(super) fn nodes_of(&self, route: Route) -> (&Arc<Nodes>, NodeSet) {
        match (route, &self.backup) {
            (Route::Backup, Some(backup)) => (&backup.nodes, backup.reachable),
            _ => (&self.nodes, self.nodes.quorum.all()),
        }
    }
}

impl Backup {
    /// Returns `None` if the thread could not reach a majority.
    pub(crate) fn new(nodes: &Nodes, thread: Arc<dyn Runtime>) -> Option<Self> {
        // The thread outlives its jobs, so no node needs a release after its end.
        let (renewals, background) = RenewalQueue::with_task(Route::Backup, &thread, &[]);
        let (nodes, reachable) = nodes.backup(thread, background);
        (reachable.len() >= nodes.quorum.majority()).then(|| Self {
            nodes: Arc::new(nodes),
            reachable,
            renewals,
        })
    }
}

/// The local lock, which keeps the other tasks of this process waiting. A held lock drops it when
/// it has ended, and the outcome of its release is known. The type is erased because this folder
/// does not know about waiters.
pub(crate) type AnyLocalLock = Arc<dyn Send + Sync>;
