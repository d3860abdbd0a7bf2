//! Protects a client from its own load: attempts beyond the [`AttemptLimit`] wait here, in order,
//! before their clocks start. Renewals and releases are sent at once.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, select_biased};

use super::nodes::Nodes;
use crate::{
    node::NodeError,
    rules::{AttemptLimit, NodeSet},
    runtime::locked,
    types::{Moment, Ttl},
};

/// The attempts of a client that wait for their votes, and those that wait to be sent.
#[derive(Default)]
pub(super) struct Admission(Mutex<State>);

#[derive(Default)]
struct State {
    limit: AttemptLimit,
    running: usize,
    /// The waiting attempts, each with the TTL of its lock.
    queue: VecDeque<(Ttl, oneshot::Sender<Result<Slot, Outage>>)>,
    /// The number of slots that were ever handed out.
    admitted: u64,
    /// Slots with a lower number no longer count as running.
    counted_from: u64,
    /// The number of attempts on which a majority has ever voted.
    answered: u64,
}

/// The right to run one attempt. Dropping it admits the next.
///
/// It stays with the calls until a majority has voted, even if the caller has given up, because the
/// nodes still carry out the request. A minority that hangs does not keep it.
pub(crate) struct Slot {
    nodes: Arc<Nodes>,
    number: u64,
    /// How many attempts were running when this one was admitted, including itself.
    concurrent: usize,
    answered_before: u64,
    started: Moment,
    node_timeout: Duration,
    voted: NodeSet,
    errors: Vec<(usize, NodeError)>,
}

/// The errors of an attempt that timed out, if no other attempt got a majority of votes meanwhile.
#[derive(Clone)]
pub(crate) struct Outage(pub(crate) Vec<(usize, NodeError)>);

impl Nodes {
    /// Waits until one more attempt may run. `deadline` is when the caller will give up.
    ///
    /// # Errors
    ///
    /// [`Outage`] if the earlier attempts have timed out. If the waiting ones were sent a few at a
    /// time instead, the last would report the outage only after many node timeouts.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        ttl: Ttl,
        deadline: Option<Moment>,
    ) -> Result<Slot, Outage> {
        if let Some(slot) = self.try_admit() {
            return Ok(slot);
        }
        self.admit_in_time(ttl, deadline).boxed().await
    }

    fn try_admit(self: &Arc<Self>) -> Option<Slot> {
        let mut state = self.admission.state();
        (state.queue.is_empty() && state.has_room()).then(|| state.slot(self))
    }

    /// Under overload, the first attempt in the queue is always about to reach its deadline. If it
    /// were sent, the nodes would work only for callers that have gone.
    async fn admit_in_time(
        self: &Arc<Self>,
        ttl: Ttl,
        deadline: Option<Moment>,
    ) -> Result<Slot, Outage> {
        loop {
            let slot = self.wait_for_slot(ttl).await?;
            let now = self.now();
            let answered_by = now.after(self.rtt.round_trip() * 2);
            if deadline.is_none_or(|deadline| deadline <= now || answered_by < deadline) {
                return Ok(slot);
            }
            drop(slot);
            // After the deadline, only another task that has inherited the attempt still polls it.
            self.timer(answered_by.after(self.rtt.round_trip())).await;
        }
    }

    async fn wait_for_slot(self: &Arc<Self>, ttl: Ttl) -> Result<Slot, Outage> {
        let (sender, mut slot) = oneshot::channel();
        self.admission.state().queue.push_back((ttl, sender));
        self.admit_next();
        loop {
            let admitted = self.admission.state().admitted;
            let check_at = self
                .now()
                .after(self.longest_node_timeout().saturating_mul(2));
            select_biased! {
                slot = &mut slot => if let Ok(slot) = slot {
                    return slot;
                },
                () = self.timer(check_at).fuse() => {}
            }
            // Each slot ends within a node timeout, unless its future is no longer polled. If none
            // has ended, such futures hold all slots, so they stop counting.
            let mut state = self.admission.state();
            if state.admitted == admitted {
                state.counted_from = admitted;
                state.running = 0;
                return Ok(state.slot(self));
            }
        }
    }

    fn admit_next(self: &Arc<Self>) {
        loop {
            let mut state = self.admission.state();
            if !state.has_room() {
                return;
            }
            let Some((_, next)) = state.queue.pop_front() else {
                return;
            };
            if !next.is_canceled() {
                let slot = state.slot(self);
                // Sending runs a waker, and drops the slot if the caller has just left.
                drop(state);
                drop(next.send(Ok(slot)));
            }
        }
    }
}

impl Slot {
    /// Records that the requests are sent now.
    pub(crate) fn started(mut self, now: Moment, node_timeout: Duration) -> Self {
        self.started = now;
        self.node_timeout = node_timeout;
        self
    }

    /// Records the first answer of a node. Returns the slot if it is still needed.
    pub(super) fn answered(mut self, node: usize, error: Option<&NodeError>) -> Option<Self> {
        if self.errors.iter().any(|(failed, _)| *failed == node) {
            return Some(self);
        }
        let quorum = self.nodes.quorum;
        if let Some(error) = error {
            self.errors.push((node, error.clone()));
            return (self.errors.len() < quorum.blocking_minority()).then_some(self);
        }
        self.voted.insert(node);
        if self.voted.len() < quorum.majority() {
            return Some(self);
        }
        let time = self.nodes.now().since(self.started);
        self.nodes.rtt.record(time);
        let mut state = self.nodes.admission.state();
        state.answered += 1;
        let others = state.running.saturating_sub(1);
        state
            .limit
            .answered(self.concurrent, others, time, self.node_timeout);
        None
    }

    /// Records that no majority has voted within the node timeout.
    pub(super) fn timed_out(mut self) {
        let mut state = self.nodes.admission.state();
        // Only a part of the store may hang, such as one server of a cluster.
        if state.answered != self.answered_before {
            return;
        }
        state.limit.timed_out();
        // An attempt with a longer node timeout may still be answered.
        let (patient, queue) = mem::take(&mut state.queue)
            .into_iter()
            .partition(|(ttl, _)| self.nodes.node_timeout(*ttl) > self.node_timeout);
        state.queue = patient;
        drop(state);
        let failed: NodeSet = self.errors.iter().map(|(node, _)| *node).collect();
        let silent = self.nodes.quorum.all().difference(self.voted.union(failed));
        for node in silent.iter() {
            let label = Arc::clone(&self.nodes.labels[node]);
            self.errors
                .push((node, NodeError::timed_out(label, self.node_timeout)));
        }
        for (_, next) in queue {
            drop(next.send(Err(Outage(self.errors.clone()))));
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.nodes.admission.state();
        if self.number >= state.counted_from {
            state.running -= 1;
        }
        if !state.queue.is_empty() {
            drop(state);
            self.nodes.admit_next();
        }
    }
}

impl Admission {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0)
    }
}

impl State {
    const fn has_room(&self) -> bool {
        self.running < self.limit.get()
    }

    fn slot(&mut self, nodes: &Arc<Nodes>) -> Slot {
        let number = self.admitted;
        self.admitted += 1;
        self.running += 1;
        Slot {
            nodes: Arc::clone(nodes),
            number,
            concurrent: self.running,
            answered_before: self.answered,
            started: Moment::ORIGIN,
            node_timeout: Duration::ZERO,
            voted: NodeSet::EMPTY,
            errors: Vec::new(),
        }
    }
}
