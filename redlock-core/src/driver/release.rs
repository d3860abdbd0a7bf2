use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use scopeguard::{ScopeGuard, guard};

use super::{
    fanout::{Fanout, LockId},
    inner::RedlockInner,
    report::{Action, Report},
    wait_queue::QueuePermit,
};
use crate::{
    NodeError, Observer, Operation, Vote,
    events::ReleaseFinished,
    proto::{LateResponse, Moment, NodeResponse, NodeSet, ReleaseOutcome, Responses},
};

/// The result of releasing a lock.
///
/// You can ignore it: nodes that did not answer are released in the background, and their keys
/// expire with the TTL. But an outcome other than [`Released`](ReleaseOutcome::Released) may mean
/// that the lock was lost before.
#[derive(Clone, Debug)]
pub struct Release {
    outcome: ReleaseOutcome,
    report: Report,
}

impl Release {
    /// The result if no node has answered.
    pub(super) fn unanswered(inner: &RedlockInner, lock: &LockId, outcome: ReleaseOutcome) -> Self {
        let responses = Responses::new(inner.quorum);
        let (action, resources) = (Action::Release, &lock.resources);
        let report = Report::new(
            inner,
            action,
            resources,
            responses,
            Vec::new(),
            Duration::ZERO,
        );
        Self { outcome, report }
    }

    /// What has happened to the lock.
    pub const fn outcome(&self) -> ReleaseOutcome {
        self.outcome
    }

    /// Whether the lock was held until now, and a majority of nodes has released it.
    pub fn is_released(&self) -> bool {
        self.outcome == ReleaseOutcome::Released
    }

    /// The answers that had arrived when the outcome was known.
    pub const fn report(&self) -> &Report {
        &self.report
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources = self.report.resources();
        match self.outcome {
            ReleaseOutcome::Released => write!(f, "released {resources:?}")?,
            ReleaseOutcome::Expired => write!(f, "{resources:?} had expired")?,
            ReleaseOutcome::TakenByAnother => {
                write!(f, "{resources:?} had been taken by another client")?;
            }
            ReleaseOutcome::Kept => {
                return write!(
                    f,
                    "{resources:?} is kept until its minimum hold time has passed"
                );
            }
            ReleaseOutcome::Unknown => write!(f, "{resources:?} may not be released yet")?,
        }
        write!(f, ": {}", self.report)
    }
}

/// The parameters of a release.
pub(super) struct ReleaseSpec {
    /// The nodes that may have the lock. The others count as nodes without the key.
    pub(super) nodes: NodeSet,
    /// When the node timeout starts.
    pub(super) started: Moment,
    /// When the keys have expired on all nodes.
    pub(super) expired_at: Moment,
    pub(super) node_timeout: Duration,
    /// The wait queue's permit, which passes to the next task once the outcome is known.
    pub(super) permit: Option<QueuePermit>,
}

/// Releases a lock, and returns when the outcome is known or the node timeout has passed.
///
/// # Cancel safety
///
/// Nodes that have failed or not answered are released in the background, even if the future is
/// dropped.
pub(super) async fn release(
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
pub(super) struct RunningRelease {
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
    pub(super) fn start(inner: &Arc<RedlockInner>, lock: &LockId, spec: ReleaseSpec) -> Self {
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
    pub(super) async fn complete(mut self, inner: Arc<RedlockInner>, lock: Arc<LockId>) {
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
