use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use scopeguard::{ScopeGuard, guard};

use crate::{
    acquire::QueuePermit,
    events::{Observer, ReleaseFinished},
    fanout::{Fanout, LockId, RedlockInner},
    node::{NodeError, Operation},
    outcome::{Action, Release, Report},
    rules::{LateResponse, NodeSet, ReleaseOutcome, Responses},
    types::{Moment, NodeResponse, Vote},
};

/// The parameters of a release.
pub(crate) struct ReleaseSpec {
    /// The nodes that may have the lock. The others count as nodes without the key.
    pub(crate) nodes: NodeSet,
    /// When the node timeout starts.
    pub(crate) started: Moment,
    /// When the keys have expired on all nodes.
    pub(crate) expired_at: Moment,
    pub(crate) node_timeout: Duration,
    /// The wait queue's permit, which passes to the next task once the outcome is known.
    pub(crate) permit: Option<QueuePermit>,
}

/// Releases a lock, and returns when the outcome is known or the node timeout has passed.
///
/// # Cancel safety
///
/// Nodes that have failed or not answered are released in the background, even if the future is
/// dropped.
pub(crate) async fn release(
    inner: &Arc<RedlockInner>,
    lock: Arc<LockId>,
    spec: ReleaseSpec,
) -> Release {
    let running = RunningRelease::start(inner, &lock, spec);
    let mut running = guard(running, |running| {
        let complete = running.complete(Arc::clone(inner), Arc::clone(&lock));
        inner.background.release(&lock, complete.boxed());
    });
    running.is_awaited = true;
    let outcome = running.outcome(inner, &lock).await;
    let RunningRelease {
        spec,
        calls,
        responses,
        errors,
        repeat,
        ..
    } = ScopeGuard::into_inner(running);
    let (resources, timeout) = (&lock.resources, spec.node_timeout);
    if !repeat.union(calls.nodes()).is_empty() {
        inner
            .background
            .release(&lock, release_rest(calls, repeat, spec.expired_at));
    }
    let report = Report::new(
        inner,
        Action::Release,
        resources,
        responses,
        errors,
        timeout,
    );
    Release { outcome, report }
}

/// A release in progress: the calls to the nodes, and their answers.
pub(crate) struct RunningRelease {
    spec: ReleaseSpec,
    calls: Fanout,
    responses: Responses,
    errors: Vec<(usize, NodeError)>,
    /// The nodes that have answered, but need another release.
    repeat: NodeSet,
    /// Whether a caller or a waiter needs the outcome. Only then is it reported to observers.
    is_awaited: bool,
}

impl RunningRelease {
    pub(crate) fn start(inner: &Arc<RedlockInner>, lock: &LockId, spec: ReleaseSpec) -> Self {
        let deadline = spec.started.after(spec.node_timeout);
        let calls = inner.send(
            spec.nodes,
            lock,
            Operation::Release { notify: true },
            deadline,
        );
        let mut responses = Responses::new(inner.quorum);
        for node in inner.quorum.all().difference(spec.nodes).iter() {
            responses.record(node, NOT_HELD);
        }
        let is_awaited = spec.permit.is_some();
        let (errors, repeat) = (Vec::new(), NodeSet::EMPTY);
        Self {
            spec,
            calls,
            responses,
            errors,
            repeat,
            is_awaited,
        }
    }

    /// Returns when all nodes have released the lock, or their keys have expired.
    pub(crate) async fn complete(mut self, inner: Arc<RedlockInner>, lock: Arc<LockId>) {
        self.outcome(&inner, &lock).await;
        if !self.repeat.union(self.calls.nodes()).is_empty() {
            release_rest(self.calls, self.repeat, self.spec.expired_at).await;
        }
    }

    /// Waits until the outcome is known or the node timeout has passed. If the future is dropped,
    /// the next call continues.
    async fn outcome(&mut self, inner: &RedlockInner, lock: &LockId) -> ReleaseOutcome {
        let Self {
            spec,
            calls,
            responses,
            ..
        } = self;
        let mut known = None;
        // Once the outcome is known, collect the answers that have arrived, but wait for no more.
        while let Some(answer) = if known.is_none() {
            calls.next().await
        } else {
            calls.ready()
        } {
            responses.record(answer.node, answer.response());
            if repeat_if_failed(answer.response()) == LateResponse::Release {
                self.repeat.insert(answer.node);
            }
            self.errors
                .extend(answer.result.err().map(|error| (answer.node, error)));
            known = known.or_else(|| ReleaseOutcome::of(responses));
            // If the key is gone from a majority, the next task need not wait for a node that
            // hangs.
            if known.is_none() && responses.is_answered() {
                spec.permit = None;
            }
        }
        let outcome = known.unwrap_or_else(|| {
            responses.time_out();
            ReleaseOutcome::Unknown
        });
        spec.permit = None;
        if self.is_awaited && inner.observers.is_enabled() {
            let (resources, token) = (&lock.resources, lock.token.fingerprint());
            let event = ReleaseFinished {
                resources,
                token,
                outcome,
                responses,
            };
            inner.observers.notify(Observer::release_finished, &event);
        }
        outcome
    }
}

/// The work that remains if some nodes have failed or not answered.
fn release_rest(calls: Fanout, repeat: NodeSet, expired_at: Moment) -> BoxFuture<'static, ()> {
    let release = Operation::Release { notify: true };
    calls
        .finish(repeat, expired_at, release, |_, response| {
            repeat_if_failed(response)
        })
        .boxed()
}

/// Whether a node needs another release after this response to the first one.
const fn repeat_if_failed(response: NodeResponse) -> LateResponse {
    match response {
        NodeResponse::Vote(_) | NodeResponse::NotAsked => LateResponse::Keep,
        NodeResponse::Pending | NodeResponse::Failed(_) => LateResponse::Release,
    }
}

const NOT_HELD: NodeResponse = NodeResponse::Vote(Vote::not_held());
