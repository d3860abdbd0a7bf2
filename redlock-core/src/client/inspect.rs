use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{Either, join_all, ready, select},
    stream::FuturesUnordered,
};

use super::redlock::Redlock;
use crate::{
    fanout::{RedlockInner, catch_panic},
    node::{Capability, NodeError},
    outcome::{Action, Error, NodeAnswer, Report, Status},
    rules::{AttemptSchedule, LockState, Responses},
    runtime::LazyTimer,
    types::{IntoName, KeyState, NodeResponse, Resource, ResourceSet, Vote},
};

impl Redlock {
    /// Connects to all nodes and checks that a majority can be used. Optional: without it, the
    /// first lock connects.
    ///
    /// Call it at the start of a program, to find a wrong password or address before the first lock
    /// does. The result also contains the nodes that cannot be used, if they are a minority.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] with the problem of each node, after the attempts of the
    /// [retry policy](crate::RedlockBuilder::retry), or at once if retrying cannot help.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn check(&self) -> Result<Report, Error> {
        let inner = &self.inner;
        let mut schedule = AttemptSchedule::new(inner.settings.retry);
        let mut attempts = 0;
        // Any name will do, because nothing is changed.
        let resource = Resource::new("redlocks:check")?;
        loop {
            let status = inspect(inner, resource.clone(), Duration::MAX).await?;
            inner.check_servers()?;
            let (mut responses, mut errors) = (Responses::new(inner.quorum), Vec::new());
            for (node, NodeAnswer { answer, .. }) in status.nodes.into_iter().enumerate() {
                let response = match &answer {
                    Ok(_) => NodeResponse::Vote(Vote::granted()),
                    Err(error) => NodeResponse::Failed(error.failure()),
                };
                responses.record(node, response);
                inner.warn_if_evicting(node);
                errors.extend(answer.err().map(|error| (node, error)));
            }
            attempts += 1;
            let is_final = attempts >= ATTEMPTS_FOR_MINORITY
                || errors.iter().all(|(_, error)| error.kind().is_permanent());
            let resources = ResourceSet::from(&resource);
            let report = Report::new(
                inner,
                Action::Check,
                &resources,
                responses,
                errors,
                Duration::ZERO,
            );
            if report.granted() < inner.quorum.majority() {
                let error = Error::Unavailable(Box::new(report));
                if !error.is_retryable() || !schedule.unanswered() {
                    return Err(error);
                }
            } else if is_final {
                return Ok(report);
            }
            // Retry a few times even if a majority is usable: the other nodes may only be busy.
            let pause = schedule.next(inner.now(), inner.random_u32());
            inner.runtime.sleep_until(pause).await;
        }
    }

    /// Returns the holder of a lock, the number of waiting processes, and the answer of each node.
    /// Changes nothing.
    ///
    /// When a majority has determined the state, the other nodes get another 200 ms, and then count
    /// as timed out. If too many nodes fail or exceed the [node
    /// timeout](crate::RedlockBuilder::node_timeout), the state is [`LockState::Unknown`].
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for an invalid name, and [`Error::NoRuntime`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn inspect(&self, resource: impl IntoName<Resource>) -> Result<Status, Error> {
        let mut status = inspect(&self.inner, resource.into_name()?, TIME_FOR_SLOW_NODES).await?;
        status.waiting = count_waiting(&self.inner, &status).await;
        Ok(status)
    }

    /// Whether the lock of a resource is held. Returns as soon as enough nodes have answered.
    ///
    /// The answer may be outdated when you read it. To do something only while the lock is free,
    /// acquire it. Votes of competing clients without a majority ([`LockState::Split`]) do not
    /// count as held.
    ///
    /// # Errors
    ///
    /// [`Error::Undecided`] if too many nodes failed, [`Error::Config`] for an invalid name, and
    /// [`Error::NoRuntime`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn is_locked(&self, resource: impl IntoName<Resource>) -> Result<bool, Error> {
        let status = inspect(&self.inner, resource.into_name()?, Duration::ZERO).await?;
        status
            .state
            .is_held()
            .ok_or_else(|| Error::Undecided(Box::new(status)))
    }
}

impl RedlockInner {
    /// Awaits a request to one node that needs no clean-up, such as an inspection. Connects first,
    /// then waits at most for the node timeout.
    pub(crate) async fn ask<T>(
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
}

/// Requests the state of a lock from all nodes. Once the state is known, waits at most
/// `time_for_others` for the remaining nodes.
pub(crate) async fn inspect(
    inner: &Arc<RedlockInner>,
    resource: Resource,
    time_for_others: Duration,
) -> Result<Status, Error> {
    // The background task is not needed here, but starting it reports a missing runtime.
    inner.background.start()?;
    let (started, resources) = (inner.now(), ResourceSet::from(&resource));
    let ask = |index: usize| {
        let answer = inner.nodes[index].inspect(&resource);
        inner
            .ask(index, Some(&resources), answer)
            .map(move |answer| (index, answer))
    };
    let calls: FuturesUnordered<_> = (0..inner.nodes.len()).map(ask).collect();
    let (mut state, mut answers) = (LockState::Unknown, vec![None; inner.nodes.len()]);
    // Records each answer, and yields whether the state is known by then.
    let mut is_known = calls.map(|(index, answer)| {
        answers[index] = Some(answer);
        let keys: Vec<_> = answers.iter().map(|answer| answer.clone()?.ok()).collect();
        let age = inner.now().since(started);
        state = LockState::of(inner.quorum, &keys, age, inner.settings.drift);
        state.is_held().is_some()
    });
    is_known.by_ref().any(ready).await;
    let end = LazyTimer::new(inner, inner.now().after(time_for_others));
    is_known.take_until(end).for_each(|_| ready(())).await;
    let age = inner.now().since(started);
    let node = |(label, answer): (&Arc<str>, Option<_>)| NodeAnswer {
        label: Arc::clone(label),
        answer: answer.unwrap_or_else(|| Err(NodeError::timed_out(Arc::clone(label), age))),
    };
    let nodes = inner.labels.iter().zip(answers).map(node).collect();
    Ok(Status {
        resource,
        state,
        waiting: 0,
        nodes,
    })
}

/// Returns the largest number of waiting processes on the nodes that have answered an inspection.
async fn count_waiting(inner: &Arc<RedlockInner>, status: &Status) -> usize {
    let resources = &ResourceSet::from(&status.resource);
    let count = |index: usize| async move {
        let node = &inner.nodes[index];
        let key = status.nodes[index].answer().ok()?;
        if !node.info().supports(Capability::Queue) {
            return None;
        }
        let queued = inner
            .ask(index, Some(resources), node.queue_length(&status.resource))
            .await;
        Some(
            queued
                .ok()?
                .saturating_add(matches!(key, KeyState::Reserved(_)).into()),
        )
    };
    join_all((0..inner.nodes.len()).map(count))
        .await
        .into_iter()
        .flatten()
        .max()
        .unwrap_or(0)
}

/// Returns the keys of a resource on the first majority of nodes that answers. `None` if too few
/// do.
///
/// Unlike [`inspect`], this does not wait for a node that hangs if the others disagree.
pub(crate) async fn glance(
    inner: &Arc<RedlockInner>,
    resource: &Resource,
) -> Option<Vec<KeyState>> {
    inner.background.start().ok()?;
    let resources = ResourceSet::from(resource);
    let ask = |index| {
        inner.ask(
            index,
            Some(&resources),
            inner.nodes[index].inspect(resource),
        )
    };
    let calls: FuturesUnordered<_> = (0..inner.nodes.len()).map(ask).collect();
    let majority = inner.quorum.majority();
    let keys: Vec<_> = calls
        .filter_map(|key| ready(key.ok()))
        .take(majority)
        .collect()
        .await;
    (keys.len() == majority).then_some(keys)
}

const ATTEMPTS_FOR_MINORITY: u32 = 3;

/// How long an inspection waits for the remaining nodes once the state of the lock is known.
pub(crate) const TIME_FOR_SLOW_NODES: Duration = Duration::from_millis(200);
