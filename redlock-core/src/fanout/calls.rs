use std::{
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};
use smallvec::SmallVec;

use super::{node_stats::check_fence, nodes::RedlockInner, place::Place};
use crate::{
    node::{NodeError, Operation, Reply, Request},
    rules::{Drift, LateResponse, NodeSet, ReleaseRetry, Timing},
    runtime::LazyTimer,
    types::{FailureKind, Moment, NodeResponse, ResourceSet, Token, Vote},
};

/// Identifies a lock in requests: its resources and its token.
#[derive(Debug)]
pub(crate) struct LockId {
    pub(crate) resources: ResourceSet,
    pub(crate) token: Token,
}

impl LockId {
    pub(crate) fn request(&self, operation: Operation) -> Request {
        Request::new(self.resources.clone(), self.token.clone(), operation)
    }
}

/// Requests about one lock to several nodes at the same time, with one deadline.
///
/// As a stream, it returns the answers, and ends when all calls have returned or the deadline has
/// passed. The task that waits for them polls the calls, so no task is spawned. Calls that are
/// still running when the result is known can be [finished](Self::finish) in the background.
pub(crate) struct Fanout {
    calls: RequestAndCalls,
    deadline: LazyTimer,
    has_timed_out: bool,
}

self_cell::self_cell!(
    /// One allocation for the request and the calls that borrow it, so that they can move to the
    /// background together.
    struct RequestAndCalls {
        owner: Sender,
        #[not_covariant]
        dependent: Calls,
    }
);

/// Sends requests about one lock.
struct Sender {
    inner: Arc<RedlockInner>,
    request: Request,
    /// The place in the queue, if a waiter makes the request.
    place: Option<Arc<Place>>,
}

/// The calls that have not returned, with the index of their node. A call is `None` until it is
/// first polled.
///
/// A wake-up polls all of them. A waker for each, as in `FuturesUnordered`, would cost more.
type Calls<'a> = SmallVec<[(usize, Option<NodeCall<'a>>); 5]>;
type NodeCall<'a> = BoxFuture<'a, Result<Reply, NodeError>>;

/// What one node returned.
#[derive(Debug)]
pub(crate) struct NodeResult {
    pub(crate) node: usize,
    pub(crate) result: Result<Reply, NodeError>,
}

impl NodeResult {
    pub(crate) fn response(&self) -> NodeResponse {
        match &self.result {
            Ok(reply) => NodeResponse::Vote(reply.vote),
            Err(error) => NodeResponse::Failed(error.failure()),
        }
    }
}

impl RedlockInner {
    /// Sends a request about a lock to these nodes.
    pub(crate) fn send(
        self: &Arc<Self>,
        nodes: NodeSet,
        lock: &LockId,
        operation: Operation,
        deadline: Moment,
    ) -> Fanout {
        self.send_from(None, nodes, lock, operation, deadline)
    }

    /// Like [`send`](Self::send), with the ticket of this place in the queue.
    pub(crate) fn send_from(
        self: &Arc<Self>,
        place: Option<Arc<Place>>,
        nodes: NodeSet,
        lock: &LockId,
        operation: Operation,
        deadline: Moment,
    ) -> Fanout {
        let sender = Sender {
            inner: Arc::clone(self),
            request: lock.request(operation),
            place,
        };
        let calls =
            RequestAndCalls::new(sender, |_| nodes.iter().map(|node| (node, None)).collect());
        Fanout {
            calls,
            deadline: LazyTimer::new(self, deadline),
            has_timed_out: false,
        }
    }

    /// Waits until a majority of the nodes is connected, or too many have failed to connect.
    ///
    /// Connecting to a distant server takes several round trips. It must neither use up the node
    /// timeout nor shorten the validity of the lock.
    pub(crate) async fn connect(&self) {
        let mut connecting = Vec::new();
        for (node, label) in self.nodes.iter().zip(&*self.labels) {
            if let Some(connected) = node.connect() {
                connecting.push(catch_panic(label, connected));
            }
        }
        if connecting.is_empty() {
            return;
        }
        let majority = self.quorum.majority();
        let mut connected = self.nodes.len() - connecting.len();
        let mut connecting: FuturesUnordered<_> = connecting.into_iter().collect();
        while connected < majority
            && connected + connecting.len() >= majority
            && let Some(result) = connecting.next().await
        {
            connected += usize::from(result.is_ok());
        }
    }
}

impl Fanout {
    /// The nodes that have not answered.
    pub(crate) fn nodes(&self) -> NodeSet {
        self.calls
            .with_dependent(|_, calls| calls.iter().map(|(node, _)| *node).collect())
    }

    /// Returns an answer that has already arrived, if any. Does not register a waker.
    pub(crate) fn ready(&mut self) -> Option<NodeResult> {
        self.next().now_or_never().flatten()
    }

    /// Sends another request about the same lock to these nodes.
    pub(crate) fn add(&mut self, nodes: NodeSet, operation: Operation) {
        self.calls.with_dependent_mut(|sender, calls| {
            calls.extend(
                nodes
                    .iter()
                    .map(|node| (node, Some(sender.send(node, operation).boxed()))),
            );
        });
    }

    /// Changes the deadline.
    pub(crate) fn stop_at(&mut self, deadline: Moment) {
        self.deadline = LazyTimer::new(&self.calls.borrow_owner().inner, deadline);
    }

    /// Keeps the calls to these nodes, and drops the others.
    pub(crate) fn retain(&mut self, nodes: NodeSet) {
        self.calls
            .with_dependent_mut(|_, calls| calls.retain(|(node, _)| nodes.contains(*node)));
    }

    /// Cleans up after the result is known: releases the lock on the nodes in `released`, and waits
    /// for the running calls.
    ///
    /// Each call may still set a key, so its node is released too if `decide` returns
    /// [`LateResponse::Release`]. The release is sent after the call has returned, so it cannot
    /// overtake it.
    ///
    /// Stops waiting at `expired_at`, when the lock's keys should have expired. A node that still
    /// has not answered gets one release. Any key that it sets later expires with its TTL. A late
    /// answer postpones `expired_at`, because the node may have set its key only just before.
    pub(crate) async fn finish(
        mut self,
        mut released: NodeSet,
        mut expired_at: Moment,
        release: Operation,
        mut decide: impl FnMut(usize, NodeResponse) -> LateResponse + Send,
    ) {
        let inner = Arc::clone(&self.calls.borrow_owner().inner);
        let was_too_slow = self.has_timed_out;
        released
            .iter()
            .for_each(|node| self.add_release(node, release, expired_at));
        // First wait until the current deadline, whose timer is already running. Few calls need the
        // second one.
        let mut waited_until = None;
        loop {
            while let Some(answer) = self.next().await {
                let (node, is_release) = (answer.node, released.contains(answer.node));
                if !is_release && was_too_slow && answer.result.is_ok() {
                    // The node works, but has become slower than the node timeout allows.
                    inner.rtt.reset();
                }
                if !is_release && decide(node, answer.response()) == LateResponse::Release {
                    if answer.result.is_ok() {
                        expired_at = expired_at.max(inner.now().after(self.longest_key_life()));
                    }
                    released.insert(node);
                    self.add_release(node, release, expired_at);
                }
            }
            if self.nodes().is_empty() {
                return;
            }
            if waited_until.replace(expired_at) == Some(expired_at) {
                break;
            }
            self.stop_at(inner.limit_clean_up(expired_at));
        }
        let silent = self.nodes().difference(released);
        self.retain(released);
        for node in silent.iter() {
            if decide(node, NodeResponse::TIMED_OUT) == LateResponse::Release {
                self.add_release(node, release, expired_at);
            }
        }
        self.stop_at(inner.release_deadline(expired_at));
        while self.next().await.is_some() {}
    }

    /// How long a node keeps a key that this request has set.
    fn longest_key_life(&self) -> Duration {
        match self.calls.borrow_owner().request.operation {
            Operation::Acquire { ttl, .. } => Timing::new(Drift::default()).longest_key_life(ttl),
            _ => Duration::ZERO,
        }
    }

    fn add_release(&mut self, node: usize, release: Operation, expired_at: Moment) {
        self.calls.with_dependent_mut(|sender, calls| {
            calls.push((
                node,
                Some(sender.release(node, release, expired_at).boxed()),
            ));
        });
    }
}

impl Stream for Fanout {
    type Item = NodeResult;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<NodeResult>> {
        let answer = self.calls.with_dependent_mut(|sender, calls| {
            for (index, (node, call)) in calls.iter_mut().enumerate() {
                let (node, label) = (*node, &sender.inner.labels[*node]);
                let poll = || {
                    call.get_or_insert_with(|| sender.start(node))
                        .poll_unpin(cx)
                };
                // Unwind safety: the call is not polled again after a panic.
                let result = match catch_unwind(AssertUnwindSafe(poll)) {
                    Ok(Poll::Pending) => continue,
                    Ok(Poll::Ready(result)) => result
                        .and_then(|reply| check_counter(label, sender.request.operation, reply)),
                    Err(_) => Err(panicked(label)),
                };
                calls.remove(index);
                sender.inner.warn_if_evicting(node);
                return Some(NodeResult { node, result });
            }
            None
        });
        if answer.is_some() || self.nodes().is_empty() {
            return Poll::Ready(answer);
        }
        self.deadline.poll_unpin(cx).map(|()| {
            self.has_timed_out = true;
            None
        })
    }
}

impl Sender {
    /// Starts the first call to a node.
    fn start(&self, index: usize) -> NodeCall<'_> {
        if self.inner.observers.is_enabled() || self.place.is_some() {
            return self.send(index, self.request.operation).boxed();
        }
        self.inner.nodes[index].call(&self.request)
    }

    /// Calls a node. Notifies observers once if the call fails or exceeds the node timeout, even in
    /// the background.
    async fn send(&self, index: usize, operation: Operation) -> Result<Reply, NodeError> {
        let inner = &self.inner;
        let (node, label) = (&*inner.nodes[index], &inner.labels[index]);
        let mut call = pin!(catch_panic(label, async {
            let request = Request {
                operation,
                ..self.request.clone()
            };
            let reply = match &self.place {
                Some(place) => place.call(index, request).await?,
                None => node.call(&request).await?,
            };
            check_counter(label, operation, reply)
        }));
        if !inner.observers.is_enabled() {
            return call.await;
        }
        let report = |error: &NodeError| inner.report_failure(Some(&self.request.resources), error);
        let timeout = inner.longest_node_timeout();
        // If the runtime of the timer has ended, polling it panics. The call continues without it.
        let timer = AssertUnwindSafe(LazyTimer::new(inner, inner.now().after(timeout)));
        match select(&mut call, timer.catch_unwind()).await {
            Either::Left((result, _)) => result.inspect_err(report),
            Either::Right((Err(_), _)) => call.await.inspect_err(report),
            Either::Right((Ok(()), _)) => {
                report(&NodeError::timed_out(Arc::clone(label), timeout));
                call.await
            }
        }
    }

    /// Releases the lock on a node. If that fails, it is repeated until the key has expired.
    async fn release(
        &self,
        node: usize,
        release: Operation,
        expired_at: Moment,
    ) -> Result<Reply, NodeError> {
        let (inner, mut retry) = (&self.inner, None);
        loop {
            let result = self.send(node, release).await;
            let Err(error) = &result else { return result };
            let (failed, now) = (NodeResponse::Failed(error.failure()), inner.now());
            let first = || ReleaseRetry::between(now, inner.release_deadline(expired_at));
            let next = retry.get_or_insert_with(first).answered(failed, now);
            let Some(next) = next else { return result };
            inner.runtime.sleep_until(next).await;
        }
    }
}

/// Rejects a fencing counter that is implausibly large, or that the node has declined to raise.
fn check_counter(label: &str, operation: Operation, reply: Reply) -> Result<Reply, NodeError> {
    let Some(counter) = NodeResponse::Vote(reply.vote).fence() else {
        return Ok(reply);
    };
    let error = |reason| NodeError::new(label, FailureKind::Protocol).with_source(reason);
    match (operation, reply.vote) {
        (Operation::RaiseFence(fence), Vote::Granted { .. }) if counter < fence => Err(error(
            format!("the fencing token {fence} is days ahead of the clock of this node"),
        )),
        _ => check_fence(counter)
            .map(|()| reply)
            .map_err(|reason| error(reason.to_string())),
    }
}

/// Turns a panic in a call to a node into a `NodeError`.
pub(crate) fn catch_panic<T>(
    label: &str,
    call: impl Future<Output = Result<T, NodeError>>,
) -> impl Future<Output = Result<T, NodeError>> {
    // Unwind safety: the call is not polled again after a panic.
    let caught = AssertUnwindSafe(call).catch_unwind();
    caught.map(move |result| result.unwrap_or_else(|_| Err(panicked(label))))
}

fn panicked(label: &str) -> NodeError {
    NodeError::new(label, FailureKind::Other).with_source("the node panicked")
}
