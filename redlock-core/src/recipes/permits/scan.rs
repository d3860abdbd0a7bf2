//! Lets concurrent `try_acquire` calls share one read of all the permits, called a *scan*.
//!
//! A caller only joins a scan that hasn't started, and results aren't cached. A permit that the scan
//! rules out was therefore taken at some point during the call.
//!
//! Shared scans run on the background task, so they don't depend on any caller being polled.

use std::{
    mem,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, channel::oneshot, select_biased};
use scopeguard::ScopeGuard;

use super::{Names, acquisition_for, read_permits};
use crate::{acquire::Acquisition, runtime::locked, types::Resource};

/// A permit that may be free.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) permit: Resource,
    /// The number of nodes that reported the permit as free, or `None` if it wasn't read.
    pub(super) free_nodes: Option<usize>,
}

/// Runs one scan at a time for a semaphore or reader-writer lock.
#[derive(Default)]
pub(super) struct Scanner {
    /// The callers waiting for the next scan, or `None` if no scan is scheduled or running.
    waiting: Mutex<Option<Vec<oneshot::Sender<Vec<Candidate>>>>>,
}

impl Scanner {
    /// Returns the permits that may be free.
    ///
    /// If the shared scan fails or takes longer than the node timeout, the caller reads for itself.
    /// If that fails too, every permit is a candidate, which leaves it to an attempt to report the
    /// outage.
    pub(super) async fn scan(
        self: &Arc<Self>,
        names: &Arc<Names>,
        acquisition: &Acquisition,
    ) -> Vec<Candidate> {
        let mut shared = self.join(names, acquisition).fuse();
        let timeout = acquisition
            .nodes()
            .node_timeout(acquisition.spec.settings.ttl);
        select_biased! {
            result = shared => if let Ok(candidates) = result {
                return candidates;
            },
            () = acquisition.sleep(timeout).fuse() => {}
        }
        // Still accept a late result. After a stall, every caller's own read is waiting for
        // admission, and sending them all would stall the next shared scan too.
        let mut own = read_candidates(names, acquisition).boxed().fuse();
        let candidates = select_biased! {
            result = shared => match result {
                Ok(candidates) => Some(candidates),
                Err(oneshot::Canceled) => own.await,
            },
            candidates = own => candidates,
        };
        let unread = |permit| Candidate {
            permit,
            free_nodes: None,
        };
        candidates.unwrap_or_else(|| names.permits().map(unread).collect())
    }

    /// Joins the next scan, scheduling it if necessary. The channel is closed if that scan fails.
    fn join(
        self: &Arc<Self>,
        names: &Arc<Names>,
        acquisition: &Acquisition,
    ) -> oneshot::Receiver<Vec<Candidate>> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = locked(&self.waiting);
        let was_idle = waiting.is_none();
        let callers = waiting.get_or_insert_default();
        // Callers that have left would otherwise pile up while the background task is blocked.
        if callers.len() == callers.capacity() {
            callers.retain(|caller| !caller.is_canceled());
        }
        callers.push(sender);
        drop(waiting);
        if was_idle {
            Arc::clone(self).schedule(Arc::clone(names), acquisition.detached().next_step());
        }
        receiver
    }

    /// Schedules a scan for the callers that have joined by the time it starts. Each scan is a
    /// separate job, so that a steady stream of callers can't keep `flush` from completing.
    fn schedule(self: Arc<Self>, names: Arc<Names>, acquisition: Acquisition) {
        let nodes = Arc::clone(acquisition.nodes());
        // If the job is dropped with its runtime, dismiss the callers and let the next one start
        // over.
        let this = scopeguard::guard(self, |this| {
            let callers = locked(&this.waiting).take();
            // This invokes wakers, so the mutex must already be unlocked.
            drop(callers);
        });
        nodes.background.spawn(async move {
            let callers = locked(&this.waiting).as_mut().map(mem::take);
            let candidates = read_candidates(&names, &acquisition).await;
            if let (Some(callers), Some(candidates)) = (callers, candidates) {
                for caller in callers {
                    let _ = caller.send(candidates.clone());
                }
            }
            let this = ScopeGuard::into_inner(this);
            let is_idle = locked(&this.waiting)
                .take_if(|callers| callers.is_empty())
                .is_some();
            if !is_idle {
                this.schedule(names, acquisition);
            }
        });
    }
}

/// Reads the permits and returns those that may be free, or `None` if nothing could be read.
async fn read_candidates(names: &Names, acquisition: &Acquisition) -> Option<Vec<Candidate>> {
    let permits: Vec<_> = names.permits().collect();
    // Don't read permits that this process is releasing, since the read could overtake the release.
    let readable: Vec<_> = permits
        .iter()
        .map(|permit| acquisition_for(acquisition, permit))
        .filter(|permit| !permit.is_releasing())
        .collect();
    let free_nodes = read_permits(readable.iter().collect()).await;
    if free_nodes.is_empty() {
        return None;
    }
    let candidates = permits.into_iter().map(|permit| Candidate {
        free_nodes: free_nodes.get(&permit).copied(),
        permit,
    });
    Some(
        candidates
            .filter(|candidate| candidate.free_nodes != Some(0))
            .collect(),
    )
}
