//! Lets concurrent `try_acquire` calls share one read of all the permits, called a *scan*.
//!
//! A caller only joins a scan that hasn't started, and results aren't cached. A permit that the
//! scan rules out was therefore taken at some point during the call.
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

/// Runs one scan at a time for a semaphore or reader-writer lock.
#[derive(Default)]
pub(super) struct Scanner {
    /// The callers waiting for the next scan, or `None` if no scan is scheduled or running.
    waiting: Mutex<Option<Vec<oneshot::Sender<Vec<Candidate>>>>>,
}

/// A permit that may be free.
#[derive(Clone)]
struct Candidate {
    permit: Resource,
    /// The number of nodes that reported the permit as free, or `None` if it wasn't read.
    free_nodes: Option<usize>,
}

impl Scanner {
    /// Returns the permits that may be free, with the most promising one last.
    ///
    /// If the scan fails, this returns every permit and leaves it to an attempt to report the
    /// outage. If each caller read for itself instead, those reads would pile up during the outage
    /// and overload the client as soon as it reconnected.
    pub(super) async fn scan(
        self: &Arc<Self>,
        names: &Arc<Names>,
        acquisition: &Acquisition,
    ) -> Vec<Resource> {
        let candidates = self.next_result(names, acquisition).await;
        rank(candidates, names, acquisition)
    }

    /// Like [`scan`](Self::scan), but for a caller whose attempt was just refused. That rules out
    /// an outage, so the caller reads for itself if the scan fails.
    pub(super) async fn rescan(
        self: &Arc<Self>,
        names: &Arc<Names>,
        acquisition: &Acquisition,
    ) -> Vec<Resource> {
        let mut candidates = self.next_result(names, acquisition).await;
        if candidates.is_none() {
            candidates = read_candidates(names, acquisition).await;
        }
        rank(candidates, names, acquisition)
    }

    /// Waits for the next scan, and returns `None` if it fails.
    ///
    /// After a node timeout, the caller also reads for itself, in case the background task is
    /// blocked. A late scan cancels that read, so a stalled server doesn't leave a backlog.
    async fn next_result(
        self: &Arc<Self>,
        names: &Arc<Names>,
        acquisition: &Acquisition,
    ) -> Option<Vec<Candidate>> {
        let own_read = async {
            let ttl = acquisition.spec.settings.ttl;
            acquisition
                .sleep(acquisition.nodes().node_timeout(ttl))
                .await;
            read_candidates(names, acquisition).await
        };
        select_biased! {
            shared = self.join(names, acquisition).fuse() => shared.ok(),
            own = own_read.fuse() => own,
        }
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
    let mut readable = permits.clone();
    readable.retain(|permit| !acquisition_for(acquisition, permit).is_releasing());
    let free_nodes = read_permits(acquisition, readable).await;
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

/// Orders the candidates by the number of nodes on which they're free, so that any for which the
/// nodes disagreed or didn't respond are tried last. After a failed read, every permit is a
/// candidate.
fn rank(
    candidates: Option<Vec<Candidate>>,
    names: &Names,
    acquisition: &Acquisition,
) -> Vec<Resource> {
    let unread = |permit| Candidate {
        permit,
        free_nodes: None,
    };
    let mut candidates = candidates.unwrap_or_else(|| names.permits().map(unread).collect());
    // Callers that shared a scan shouldn't all compete for the same permit.
    let offset = acquisition.nodes().random_u32() as usize % candidates.len().max(1);
    candidates.rotate_left(offset);
    candidates.sort_by_key(|candidate| candidate.free_nodes);
    candidates
        .into_iter()
        .map(|candidate| candidate.permit)
        .collect()
}
