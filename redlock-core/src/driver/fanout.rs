use std::{
    future::Future,
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, Either, Fuse, join_all, select},
    stream::FuturesUnordered,
};
use smallvec::SmallVec;

use super::{
    inner::{RedlockInner, locked},
    node_stats::check_fence,
};
use crate::{
    Capability, FailureKind, LockNode, NodeError, Operation, Reply, Request, ResourceSet, Token,
    proto::{LateResponse, Moment, NodeResponse, NodeSet, ReleaseRetry},
};

/// Identifies a lock in requests: its resources and its token.
#[derive(Debug)]
pub(super) struct LockId {
    pub(super) resources: ResourceSet,
    pub(super) token: Token,
}

impl LockId {
    /// A request about this lock to one node.
    pub(super) fn request(&self, node: &dyn LockNode, mut operation: Operation) -> Request {
        if let Operation::Release { notify } = &mut operation {
            *notify &= node.supports(Capability::Notifications);
        }
        Request { resources: self.resources.clone(), token: self.token.clone(), operation }
    }
}

/// Requests about one lock to several nodes at the same time, with one deadline.
///
/// As a stream, it returns the answers, and ends when all calls have returned or the deadline has passed. The task that
/// waits for them polls the calls, so no task is spawned. Calls that are still running when the result is known can be
/// [finished](Self::finish) in the background.
pub(super) struct Fanout {
    inner: Arc<RedlockInner>,
    lock: Arc<LockId>,
    /// The calls that have not returned, with the index of their node. A wake-up polls all of them. A waker for each, as in
    /// `FuturesUnordered`, would cost more.
    calls: SmallVec<[(usize, Call); USUAL_NODES]>,
    deadline: LazyTimer,
    has_timed_out: bool,
}

type Call = BoxFuture<'static, Result<Reply, NodeError>>;

/// Up to this many calls are stored inline, without a heap allocation.
const USUAL_NODES: usize = 5;

/// What one node returned.
#[derive(Debug)]
pub(super) struct NodeResult {
    pub(super) node: usize,
    pub(super) result: Result<Reply, NodeError>,
}

impl NodeResult {
    pub(super) fn response(&self) -> NodeResponse {
        match &self.result {
            Ok(reply) => NodeResponse::Vote(reply.vote),
            Err(error) => NodeResponse::Failed(error.failure()),
        }
    }
}

impl RedlockInner {
    /// Sends a request about a lock to these nodes.
    pub(super) fn send(
        self: &Arc<Self>,
        nodes: NodeSet,
        lock: &Arc<LockId>,
        operation: Operation,
        deadline: Moment,
    ) -> Fanout {
        Fanout {
            inner: Arc::clone(self),
            lock: Arc::clone(lock),
            calls: nodes.iter().map(|node| (node, self.call(node, lock, operation))).collect(),
            deadline: LazyTimer::new(self, deadline),
            has_timed_out: false,
        }
    }

    fn call(self: &Arc<Self>, index: usize, lock: &Arc<LockId>, operation: Operation) -> Call {
        let (inner, id) = (Arc::clone(self), Arc::clone(lock));
        let call = Box::pin(async move {
            let (node, label) = (&*inner.nodes[index], &inner.labels[index]);
            let call = pin!(async {
                // A release is sent even if the shared configuration differs.
                if let Some(config) = &inner.shared_config
                    && !matches!(operation, Operation::Release { .. })
                    && let Some(check) = config.check(index, node)
                {
                    check.await?;
                }
                node.call(&id.request(node, operation)).await
            });
            let reply = catch_panic(label, call).await?;
            check_counter(label, NodeResponse::Vote(reply.vote)).map(|()| reply)
        });
        if self.observers.is_enabled() {
            Arc::clone(self).report_if_late(index, Arc::clone(lock), call).boxed()
        } else {
            call
        }
    }

    /// Wraps a call, and notifies observers once if it fails or exceeds the node timeout. This also
    /// covers calls to slow nodes that finish in the background.
    async fn report_if_late(
        self: Arc<Self>,
        index: usize,
        lock: Arc<LockId>,
        mut call: Call,
    ) -> Result<Reply, NodeError> {
        let timeout = self.longest_node_timeout();
        // If the runtime of the timer has ended, polling it panics. The call continues without it.
        let timer = async { self.runtime.sleep_until(self.now().after(timeout)).await };
        let timer = pin!(AssertUnwindSafe(timer).catch_unwind());
        let result = match select(&mut call, timer).await {
            Either::Left((result, _)) => result,
            Either::Right((Err(_), _)) => call.await,
            Either::Right((Ok(()), _)) => {
                let error = NodeError::timed_out(Arc::clone(&self.labels[index]), timeout);
                self.report_failure(Some(&lock.resources), &error);
                return call.await;
            }
        };
        if let Err(error) = &result {
            self.report_failure(Some(&lock.resources), error);
        }
        result
    }

    /// Waits until a majority of the nodes is connected, or too many have failed to connect.
    ///
    /// Connecting to a distant server takes several round trips. It must neither use up the node timeout nor shorten the
    /// validity of the lock.
    pub(super) async fn connect(self: &Arc<Self>, deadline: Option<Moment>) {
        let connect = |index: usize| {
            let connected = self.nodes[index].connect()?;
            Some(catch_panic(&self.labels[index], connected))
        };
        // If all are connected, nothing is allocated.
        let connecting: Vec<_> = (0..self.nodes.len()).filter_map(connect).collect();
        if connecting.is_empty() {
            return;
        }
        let majority = self.quorum.majority();
        let mut connected = self.nodes.len() - connecting.len();
        let mut connecting: FuturesUnordered<_> = connecting.into_iter().collect();
        let majority_connected = pin!(async {
            while connected < majority
                && connected + connecting.len() >= majority
                && let Some(result) = connecting.next().await
            {
                connected += usize::from(result.is_ok());
            }
        });
        match deadline {
            Some(deadline) => {
                select(majority_connected, LazyTimer::new(self, deadline)).await;
            }
            None => majority_connected.await,
        }
    }

    /// Awaits a request to one node that needs no clean-up, such as an inspection. Connects first,
    /// then waits at most for the node timeout.
    pub(super) async fn ask<T>(
        self: &Arc<Self>,
        index: usize,
        resources: Option<&ResourceSet>,
        answer: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let (label, timeout) = (&self.labels[index], self.longest_node_timeout());
        if let Some(connected) = self.nodes[index].connect() {
            // If connecting fails, the request below reports the error.
            let _ = catch_panic(label, connected).await;
        }
        let answer = pin!(catch_panic(label, answer));
        let timer = LazyTimer::new(self, self.now().after(timeout));
        let answer = match select(answer, timer).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(NodeError::timed_out(Arc::clone(label), timeout)),
        };
        if let Err(error) = &answer {
            self.report_failure(resources, error);
        }
        answer
    }

    /// Releases a lock on these nodes. If a node fails, the release is repeated until `expired_at`, when the key has
    /// expired.
    pub(super) async fn release_nodes(
        self: Arc<Self>,
        lock: Arc<LockId>,
        nodes: NodeSet,
        expired_at: Moment,
        release: Operation,
    ) {
        let release = |node| self.release_node(&lock, node, expired_at, release);
        join_all(nodes.iter().map(release).collect::<Vec<_>>()).await;
    }

    async fn release_node(
        self: &Arc<Self>,
        lock: &Arc<LockId>,
        node: usize,
        expired_at: Moment,
        release: Operation,
    ) {
        let now = self.now();
        // Allow time for one release even if the key should already have expired.
        let deadline = expired_at.max(now.after(self.longest_node_timeout()));
        let deadline = self.limit_clean_up(deadline);
        let mut retry = ReleaseRetry::between(now, deadline);
        loop {
            let result =
                self.send([node].into_iter().collect(), lock, release, deadline).next().await;
            let response = result.map_or(NodeResponse::TIMED_OUT, |result| result.response());
            let Some(next) = retry.answered(response, self.now()) else { return };
            self.runtime.sleep_until(next).await;
        }
    }
}

impl Fanout {
    /// The nodes that have not answered.
    pub(super) fn nodes(&self) -> NodeSet {
        self.calls.iter().map(|(node, _)| *node).collect()
    }

    /// Returns an answer that has already arrived, if any. Does not register a waker.
    pub(super) fn ready(&mut self) -> Option<NodeResult> {
        self.next().now_or_never().flatten()
    }

    /// Adds the calls of `other`, whose deadline then applies to all calls.
    pub(super) fn add(&mut self, other: Self) {
        self.calls.extend(other.calls);
        self.deadline = other.deadline;
    }

    /// Changes the deadline.
    pub(super) fn stop_at(&mut self, deadline: Moment) {
        self.deadline = LazyTimer::new(&self.inner, deadline);
    }

    /// Takes the calls to these nodes, and drops the others.
    pub(super) fn take_calls(&mut self, nodes: NodeSet) -> Self {
        let mut calls = std::mem::take(&mut self.calls);
        calls.retain(|(node, _)| nodes.contains(*node));
        let (inner, lock) = (Arc::clone(&self.inner), Arc::clone(&self.lock));
        let deadline = LazyTimer::new(&inner, Moment::ORIGIN);
        Self { inner, lock, calls, deadline, has_timed_out: self.has_timed_out }
    }

    /// Waits for calls with results that are no longer needed. Each may still set a key, so the node is released if
    /// `decide` returns [`LateResponse::Release`]. The release is sent after the call has returned, so it cannot
    /// overtake it.
    ///
    /// Stops waiting at `expired_at`, when the lock's keys should have expired. A node that still has
    /// not answered gets one release. Any key that it sets later expires with its TTL.
    pub(super) async fn finish(
        self,
        expired_at: Moment,
        release: Operation,
        decide: impl FnMut(usize, NodeResponse) -> LateResponse + Send,
    ) {
        let Self { inner, lock, calls, has_timed_out, .. } = self;
        let (inner, lock, decide) = (&inner, &lock, &Mutex::new(decide));
        let deadline = inner.limit_clean_up(expired_at);
        let finish = |(node, call)| async move {
            let response = match select(call, LazyTimer::new(inner, deadline)).await {
                Either::Left((result, _)) => NodeResult { node, result }.response(),
                Either::Right(_) => NodeResponse::TIMED_OUT,
            };
            if has_timed_out && matches!(response, NodeResponse::Vote(_)) {
                // The node works, but has become slower than the node timeout allows.
                inner.rtt.reset();
            }
            let action = locked(decide)(node, response);
            if action == LateResponse::Release {
                // Boxed to keep the future small, since this path is rare.
                inner.release_node(lock, node, expired_at, release).boxed().await;
            }
        };
        join_all(calls.into_iter().map(finish)).await;
    }
}

impl Stream for Fanout {
    type Item = NodeResult;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<NodeResult>> {
        for index in 0..self.calls.len() {
            if let Poll::Ready(result) = self.calls[index].1.poll_unpin(cx) {
                let (node, _) = self.calls.remove(index);
                return Poll::Ready(Some(NodeResult { node, result }));
            }
        }
        if self.calls.is_empty() {
            return Poll::Ready(None);
        }
        self.deadline.poll_unpin(cx).map(|()| {
            self.has_timed_out = true;
            None
        })
    }
}

fn check_counter(label: &Arc<str>, response: NodeResponse) -> Result<(), NodeError> {
    response.fence().map_or(Ok(()), check_fence).map_err(|error| {
        NodeError::new(Arc::clone(label), FailureKind::Protocol).with_source(error)
    })
}

/// Turns a panic in a call to a node into a `NodeError`.
pub(super) fn catch_panic<T>(
    label: &str,
    call: impl Future<Output = Result<T, NodeError>>,
) -> impl Future<Output = Result<T, NodeError>> {
    // Unwind safety: the call is not polled again after a panic.
    AssertUnwindSafe(call).catch_unwind().map(move |result| {
        result.unwrap_or_else(|_| {
            Err(NodeError::new(label, FailureKind::Other).with_source("the node panicked"))
        })
    })
}

/// A timer that is started when it is first polled.
pub(super) struct LazyTimer {
    inner: Arc<RedlockInner>,
    deadline: Moment,
    /// Fused, because the calls may be polled again after the deadline.
    sleep: Option<Fuse<BoxFuture<'static, ()>>>,
}

impl LazyTimer {
    pub(super) fn new(inner: &Arc<RedlockInner>, deadline: Moment) -> Self {
        Self { inner: Arc::clone(inner), deadline, sleep: None }
    }
}

impl Future for LazyTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { inner, deadline, sleep } = &mut *self;
        sleep.get_or_insert_with(|| inner.runtime.sleep_until(*deadline).fuse()).poll_unpin(cx)
    }
}
