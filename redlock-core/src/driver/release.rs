use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, channel::oneshot, future::join};

use super::{
    fanout::LockId,
    inner::RedlockInner,
    report::{Action, Report},
    wait_queue::QueuePermit,
};
use crate::{
    Observer, Operation, Vote,
    events::ReleaseFinished,
    proto::{LateResponse, Moment, NodeResponse, NodeSet, ReleaseOutcome, Responses},
};

/// The result of releasing a lock.
///
/// You can ignore it: nodes that did not answer are released in the background, and their keys expire with the TTL. But
/// an outcome other than [`Released`](ReleaseOutcome::Released) may mean that the lock was lost before.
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
        let report = Report::new(inner, action, resources, responses, Vec::new(), Duration::ZERO);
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
                return write!(f, "{resources:?} is kept until its minimum hold time has passed");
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

/// Releases a lock, and returns when a majority has answered or the node timeout has passed.
///
/// # Cancel safety
///
/// Nodes that have failed or not answered are released in the background, even if the future is dropped.
pub(super) async fn release(
    inner: &Arc<RedlockInner>,
    lock: Arc<LockId>,
    spec: ReleaseSpec,
) -> Release {
    let (sender, released) = oneshot::channel();
    let work = release_completely(Arc::clone(inner), Arc::clone(&lock), spec, Some(sender));
    let released = inner.finish_in_background(&lock, work.boxed(), released).await;
    // The fallback is never used: `release_completely` always sends a result.
    let unknown = || Release::unanswered(inner, &lock, ReleaseOutcome::Unknown);
    released.and_then(Result::ok).unwrap_or_else(unknown)
}

/// Releases a lock, and returns when all nodes have released it or their keys have expired. The
/// result is sent to `released` earlier, as soon as a majority has answered or the node timeout has
/// passed.
pub(super) async fn release_completely(
    inner: Arc<RedlockInner>,
    lock: Arc<LockId>,
    spec: ReleaseSpec,
    released: Option<oneshot::Sender<Release>>,
) {
    let ReleaseSpec { nodes, started, expired_at, node_timeout, mut permit } = spec;
    let is_awaited = released.is_some() || permit.is_some();
    let silent = permit.as_ref().is_some_and(QueuePermit::release_silently);
    let operation = Operation::Release { notify: !silent };
    let mut calls = inner.send(nodes, &lock, operation, started.after(node_timeout));
    let (mut responses, mut errors, mut notified) = (Responses::new(inner.quorum), Vec::new(), 0);
    for node in inner.quorum.all().difference(nodes).iter() {
        responses.record(node, NodeResponse::Vote(Vote::not_held()));
    }
    let mut outcome = None;
    // Once the outcome is known, collect the answers that have arrived, but wait for no more.
    while let Some(answer) = if outcome.is_none() { calls.next().await } else { calls.ready() } {
        responses.record(answer.node, answer.response());
        match answer.result {
            Ok(reply) => notified = notified.max(reply.subscribers),
            Err(error) => errors.push((answer.node, error)),
        }
        outcome = outcome.or_else(|| ReleaseOutcome::of(&responses));
        // If the key is gone from a majority, the next task need not wait for a node that hangs.
        if let Some(permit) = permit.take_if(|_| outcome.is_none() && responses.is_answered()) {
            permit.released(notified);
        }
    }
    let outcome = outcome.unwrap_or_else(|| {
        responses.time_out();
        ReleaseOutcome::Unknown
    });
    if let Some(permit) = permit {
        permit.released(notified);
    }
    if is_awaited && inner.observers.is_enabled() {
        let (resources, token) = (&lock.resources, lock.token.fingerprint());
        let event = ReleaseFinished { resources, token, outcome, responses: &responses };
        inner.observers.notify(Observer::freed, &event);
    }
    let failed: NodeSet = errors.iter().map(|(node, _)| *node).collect();
    if let Some(released) = released {
        let (action, resources) = (Action::Release, &lock.resources);
        let report = Report::new(&inner, action, resources, responses, errors, node_timeout);
        // The caller may have stopped waiting.
        drop(released.send(Release { outcome, report }));
    }
    if failed.is_empty() && calls.nodes().is_empty() {
        return;
    }
    let release = Operation::Release { notify: true };
    let late = calls.finish(expired_at, release, |_, response| match response {
        NodeResponse::Vote(_) | NodeResponse::NotAsked => LateResponse::Keep,
        NodeResponse::Pending | NodeResponse::Failed(_) => LateResponse::Release,
    });
    // Boxed to keep the future small, since most releases return before this point.
    join(inner.release_nodes(lock, failed, expired_at, release), late).boxed().await;
}
