//! Protects the nodes from a client's load: attempts and reads beyond the [`RequestLimit`] wait in
//! the admission queue, before their clocks start. Renewals, releases and marks are sent at once.
//!
//! The background task sends the requests of the queue, and may always run one. So the queue moves
//! even if callers are no longer polled.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::{FutureExt, channel::oneshot, select_biased};

use super::nodes::Nodes;
use crate::{
    node::NodeError,
    outcome::Error,
    rules::{NodeSet, RequestLimit},
    runtime::{NoRuntime, locked},
    types::Moment,
};

/// The requests of a client that wait for their answers, and those that wait to be sent.
#[derive(Default)]
pub(super) struct Admission(Mutex<State>);

/// Where a request joins the queue.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Priority {
    /// At the front, because it directly follows an earlier request of its acquisition. If each
    /// step queued anew, no acquisition would have time for all of them.
    NextStep,
    /// At the end.
    Normal,
    /// At the end, and it leaves the queue at this time.
    Until(Moment),
}

/// The right to send one request to all nodes. Dropping it admits the next.
///
/// It stays with the calls until a majority has answered. A minority that hangs does not keep it.
pub(crate) struct RequestPermit {
    nodes: Arc<Nodes>,
    is_from_queue: bool,
    /// Set for attempts. The time of a read can include connecting, and includes no commit.
    pub(super) measures_round_trip: bool,
    /// How many requests were running when this one was admitted, including itself.
    concurrent: usize,
    started: Moment,
    node_timeout: Duration,
    answered: NodeSet,
    errors: Vec<(usize, NodeError)>,
}

/// The errors of a request that has timed out, if no other was answered meanwhile. The requests that
/// were in the queue at its deadline fail with it. Otherwise, each would wait for the timeouts of all
/// earlier ones.
pub(crate) struct Outage(pub(crate) Vec<(usize, NodeError)>);

#[derive(Default)]
struct State {
    limit: RequestLimit,
    running: usize,
    running_from_queue: usize,
    queue: BTreeMap<QueuePosition, QueuedRequest>,
    arrivals: u64,
    /// When a majority last answered.
    answered_at: Moment,
}

/// Orders the queue: the next steps of acquisitions, and then their first ones, each in order of
/// arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    is_first_step: bool,
    arrival: u64,
}

struct QueuedRequest {
    priority: Priority,
    joined: Moment,
    node_timeout: Duration,
    permit: oneshot::Sender<Result<RequestPermit, Outage>>,
}

impl Nodes {
    /// Returns a request permit if the request need not wait.
    pub(crate) fn try_admit(self: &Arc<Self>, node_timeout: Duration) -> Option<RequestPermit> {
        let now = self.now();
        let mut state = self.admission.state();
        // If there is room, the queue has only requests that are being skipped.
        let has_room = state.running < state.limit.get();
        has_room.then(|| state.permit(self, node_timeout, now))
    }

    /// Waits in the admission queue, and then runs the request in the background.
    ///
    /// # Errors
    ///
    /// [`Error::Overloaded`] if the request is still queued at its deadline.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the background task drops the request or its result.
    pub(crate) async fn run_when_admitted<F>(
        self: &Arc<Self>,
        priority: Priority,
        node_timeout: Duration,
        request: impl FnOnce(Result<RequestPermit, Outage>) -> F + Send + 'static,
    ) -> Result<F::Output, Error>
    where
        F: Future<Output: Send + 'static> + Send,
    {
        let (permit, admitted) = oneshot::channel();
        let (mut caller, mut result) = oneshot::channel();
        let nodes = Arc::clone(self);
        self.background.run(async move {
            let Ok(permit) = admitted.await else { return };
            let mut request = request(permit).boxed().fuse();
            let unwanted = select_biased! {
                () = caller.cancellation().fuse() => None,
                output = request => caller.send(output).err(),
            };
            nodes.background.dispose_of((request, unwanted)).await;
        });
        let joined = self.now();
        let position = self.admission.state().join(QueuedRequest {
            priority,
            joined,
            node_timeout,
            permit,
        });
        let leave = || self.admission.state().queue.remove(&position);
        let _leaves = scopeguard::guard((), |()| drop(leave()));
        self.admit_next();
        if let Priority::Until(deadline) = priority {
            select_biased! {
                output = &mut result => return output.map_err(|_| NoRuntime.into()),
                () = self.timer(deadline).fuse() => {}
            }
            if leave().is_some() {
                return Err(Error::Overloaded);
            }
        }
        result.await.map_err(|_| NoRuntime.into())
    }

    /// Whether requests are waiting to be sent.
    pub(crate) fn has_queued_requests(&self) -> bool {
        !self.admission.state().queue.is_empty()
    }

    fn admit_next(self: &Arc<Self>) {
        let now = self.now();
        loop {
            let mut state = self.admission.state();
            let Some(next) = state.take_next(now) else {
                return;
            };
            // Its runtime may have ended.
            if !next.permit.is_canceled() {
                let mut permit = state.permit(self, next.node_timeout, now);
                permit.is_from_queue = true;
                state.running_from_queue += 1;
                // Sending runs a waker, and may drop the permit.
                drop(state);
                drop(next.permit.send(Ok(permit)));
            }
        }
    }
}

impl RequestPermit {
    /// Records the first answer of a node. Returns the permit if it is still needed.
    pub(super) fn answered(mut self, node: usize, error: Option<&NodeError>) -> Option<Self> {
        if !self.answered.insert(node) {
            return Some(self);
        }
        self.errors.extend(error.map(|error| (node, error.clone())));
        let quorum = self.nodes.quorum;
        if self.errors.len() >= quorum.blocking_minority() {
            self.fail();
            return None;
        }
        if self.answered.len() - self.errors.len() < quorum.majority() {
            return Some(self);
        }
        let now = self.nodes.now();
        let time = now.since(self.started);
        if self.measures_round_trip {
            self.nodes.rtt.record(time);
        }
        let mut state = self.nodes.admission.state();
        state.answered_at = now;
        state
            .limit
            .answered(self.concurrent, time, self.node_timeout);
        None
    }

    /// Records that the remaining nodes have not answered within the node timeout.
    pub(super) fn timed_out(mut self) {
        for node in self.nodes.quorum.all().difference(self.answered).iter() {
            let label = Arc::clone(&self.nodes.labels[node]);
            self.errors
                .push((node, NodeError::timed_out(label, self.node_timeout)));
        }
        self.fail();
    }

    /// Passes on an [`Outage`].
    fn fail(self) {
        let time = self.nodes.now().since(self.started);
        let mut state = self.nodes.admission.state();
        // Only a part of the store may hang, such as one server of a cluster.
        if time < self.node_timeout || state.answered_at > self.started {
            return;
        }
        state.limit.timed_out();
        // After a blocked runtime, a timeout is noticed long after its deadline. The nodes may answer
        // again by then, so later requests stay queued. If the nodes do hang, those fail with the next timeout.
        let deadline = self.started.after(self.node_timeout);
        let fails_too = |(_, next): &(_, QueuedRequest)| {
            next.joined <= deadline && next.node_timeout <= self.node_timeout
        };
        let (failed, rest) = mem::take(&mut state.queue).into_iter().partition(fails_too);
        state.queue = rest;
        drop(state);
        for next in failed.into_values() {
            drop(next.permit.send(Err(Outage(self.errors.clone()))));
        }
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut state = self.nodes.admission.state();
        state.running -= 1;
        state.running_from_queue -= usize::from(self.is_from_queue);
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
    fn join(&mut self, request: QueuedRequest) -> QueuePosition {
        self.arrivals += 1;
        let position = QueuePosition {
            is_first_step: request.priority != Priority::NextStep,
            arrival: self.arrivals,
        };
        self.queue.insert(position, request);
        position
    }

    /// Takes the next request out of the queue, if there is room for it.
    ///
    /// Callers that would time out before the answer are skipped. Under overload, that is always
    /// true of the oldest ones, and the nodes would work only for callers that have gone.
    fn take_next(&mut self, now: Moment) -> Option<QueuedRequest> {
        let must_move = self.running_from_queue == 0;
        if !must_move && self.running >= self.limit.get() {
            return None;
        }
        let has_time = |(_, next): &(&QueuePosition, &QueuedRequest)| match next.priority {
            Priority::Until(deadline) => self.limit.answers_within(deadline.since(now)),
            Priority::NextStep | Priority::Normal => true,
        };
        // If no caller has time, only a new answer can show that the nodes have become faster.
        let newest = self.queue.last_key_value().filter(|_| must_move);
        let (&position, _) = self.queue.iter().find(has_time).or(newest)?;
        self.queue.remove(&position)
    }

    fn permit(&mut self, nodes: &Arc<Nodes>, node_timeout: Duration, now: Moment) -> RequestPermit {
        self.running += 1;
        RequestPermit {
            nodes: Arc::clone(nodes),
            is_from_queue: false,
            measures_round_trip: false,
            concurrent: self.running,
            started: now,
            node_timeout,
            answered: NodeSet::EMPTY,
            errors: Vec::new(),
        }
    }
}
