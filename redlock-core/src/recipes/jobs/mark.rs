//! Completion marks for scheduled jobs.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use futures::{StreamExt, future::try_join_all};

use super::invocation::Invocation;
use crate::{
    acquire::Acquisition,
    client::Lock,
    events::JobOutcome,
    fanout::{LockId, Nodes},
    node::Operation,
    outcome::{Action, Error, NodeResult, Report, Status},
    rules::{AttemptSchedule, Drift, Renewal, Responses, Retry},
    types::{ConfigError, KeyState, Moment, Owner, Resource, Token, Ttl},
};

/// A handle for marking one run of a scheduled job as done, returned by
/// [`Job::acquire`](crate::Job::acquire).
///
/// If the mark is dropped without being set, the job is reported as [failed](JobOutcome::Failed).
#[derive(Clone, Debug)]
#[must_use = "other hosts will run the job again unless you set the mark"]
pub struct Mark {
    /// The name, owner label and TTL of the key that this host would set.
    key: Lock,
    /// The keys that any host may have set for this run.
    candidates: Vec<Resource>,
    /// For a periodic job, when this host invoked it, in milliseconds since the Unix epoch.
    started: Option<u128>,
    window: Duration,
    /// The job's retry policy, which tolerates outages as long as the window.
    pub(super) retry: Retry,
    /// `None` until this host runs the job.
    pub(super) invocation: Option<Arc<Invocation>>,
}

/// How hosts determine that their invocations belong to the same run.
#[derive(Clone, Debug)]
pub(super) enum RunIdentity {
    /// Invocations with the same tick string belong to the same run.
    Tick { tick: String, window: Duration },
    /// Invocations less than half a period apart belong to the same run.
    ///
    /// Time is divided into buckets of half a period, each with its own key whose owner label
    /// records the start time. A run's mark is therefore always in an invocation's own bucket or an
    /// adjacent one.
    Period(Duration),
}

impl RunIdentity {
    /// Returns how late a host may invoke the job without running it again.
    pub(super) fn window(&self) -> Duration {
        match self {
            Self::Tick { window, .. } => *window,
            Self::Period(period) => *period / 2,
        }
    }

    pub(super) fn tick(&self) -> Option<&str> {
        match self {
            Self::Tick { tick, .. } => Some(tick),
            Self::Period(_) => None,
        }
    }
}

impl Mark {
    /// Marks the run as done. Call this before releasing the job's lock.
    ///
    /// During an outage, this retries for as long as the job's retry policy allows (by default,
    /// the job's window), but for at least ten seconds.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] if a quorum can't be reached.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the mark may not be stored, so other hosts may run the job again.
    pub async fn set(&self) -> Result<(), Error> {
        let result = self.store().await;
        if let Some(invocation) = &self.invocation {
            match &result {
                Ok(()) => invocation.report(JobOutcome::Ran, None),
                Err(error) => invocation.record_error(error),
            }
        }
        result
    }

    /// Stores the mark on a quorum, retrying during an outage.
    async fn store(&self) -> Result<(), Error> {
        let nodes = &self.key.client.nodes;
        let spec = self.key.spec()?;
        let id = LockId {
            token: nodes.random_token(spec.owner.as_ref())?,
            resources: spec.resources,
        };
        let ttl = spec.settings.timing.key_ttl(spec.settings.ttl);
        let min_deadline = nodes.now().saturating_add(MIN_RETRY_DURATION);
        let mut schedule = AttemptSchedule::new(self.retry);
        while let Err(error) = store_mark(nodes, &id, ttl).await {
            // Cap the policy's backoff, because the mark should be stored before the next host
            // acquires the lock.
            let latest_retry = nodes.now().saturating_add(MAX_BACKOFF);
            let retry_at = match nodes.retry_at(&mut schedule, error.class()) {
                Some(retry_at) => retry_at.min(latest_retry),
                None if error.is_transient() && nodes.now() < min_deadline => latest_retry,
                None => return Err(error),
            };
            nodes.timer(retry_at).await;
        }
        Ok(())
    }

    pub(super) fn report_failure(&self, error: Option<&Error>) {
        if let Some(invocation) = &self.invocation {
            invocation.report(JobOutcome::Failed, error);
        }
    }

    /// Creates the mark for a run starting now.
    pub(super) fn new(job: &Lock, identity: &RunIdentity) -> Result<Self, ConfigError> {
        let client = &job.client;
        let spec = job.spec()?;
        let window = identity.window();
        if window.as_millis() == 0 {
            return Err(ConfigError::new(
                "the window must be at least 1ms: use a longer window or period",
            ));
        }
        let name = spec.resources.first();
        let (candidates, started, lifetime) = match identity {
            RunIdentity::Tick { tick, .. } => {
                if !tick.is_empty() {
                    Resource::try_new(tick.as_str())?.check_lockable()?;
                }
                (vec![name.tick_mark(tick)], None, window.saturating_mul(2))
            }
            RunIdentity::Period(period) => {
                let now = job.runtime().wall_clock().duration_since(UNIX_EPOCH);
                let started = now.unwrap_or_default().as_millis();
                let bucket = started / window.as_millis();
                let buckets = [bucket, bucket.saturating_sub(1), bucket + 1];
                let millis = period.as_millis();
                let stem = name.mark_prefix();
                let key = |bucket| stem.with_suffix(&format!("period:{millis}:{bucket}"));
                let names = buckets.map(key);
                (names.into(), Some(started), period.saturating_mul(2))
            }
        };
        let mut key = Lock::new(client, Ok(candidates[0].clone().into()));
        if let Some(started) = started {
            let host = spec
                .owner
                .as_ref()
                .map(Owner::as_str)
                .or(client.nodes.process.as_deref());
            let mut label = format!("{started},{}", host.unwrap_or_default());
            label.truncate(Owner::MAX_BYTES);
            key = key.owner(label);
        }
        // The builder validated its own TTL against the node timeout and clock drift, but a shorter
        // one might be invalid.
        let lifetime = lifetime.max(key.settings.ttl());
        let key = key
            .ttl(lifetime)
            .renewal(Renewal::off())
            .max_hold(Duration::MAX);
        key.check().map_err(|error| {
            ConfigError::new(format!(
                "the nodes cannot keep the job's mark for twice the window or period: {error}"
            ))
        })?;
        let retry = job.retry.with_outage_tolerance(window);
        Ok(Self {
            key,
            candidates,
            started,
            window,
            retry,
            invocation: None,
        })
    }

    /// Returns `true` if any host has set the mark.
    pub(super) async fn read(&self, acquisition: &Acquisition) -> Result<bool, Error> {
        let reads = try_join_all(self.candidates.iter().map(|key| acquisition.inspect(key)));
        let keys = acquisition.run_step(reads).await?;
        // A single node is enough, because the key is never set before the job finishes.
        for node in keys.iter().flat_map(Status::nodes) {
            if matches!(node.response(), Ok(KeyState::Held { token, .. }) if self.matches_run(token))
            {
                return Ok(true);
            }
        }
        match keys.into_iter().find(is_undecided) {
            Some(status) => Err(Error::Undecided(Box::new(status))),
            None => Ok(false),
        }
    }

    fn matches_run(&self, token: &Token) -> bool {
        let Some(started) = self.started else {
            return true;
        };
        let other = token
            .owner()
            .and_then(|label| label.split_once(',')?.0.parse().ok());
        other.is_some_and(|other| started.abs_diff(other) < self.window.as_millis())
    }
}

/// Polls a mark frequently enough that it can't be set and expire between two reads.
pub(super) struct MarkWatch<'a> {
    mark: &'a Mark,
    /// The shortest time that the nodes keep the mark, measured by this host's clock.
    lifetime: Duration,
    /// Any mark that this host must detect was set after this moment.
    unmarked_at: Moment,
}

impl<'a> MarkWatch<'a> {
    pub(super) fn new(mark: &'a Mark, invoked_at: Moment) -> Self {
        Self {
            mark,
            lifetime: Drift::default().lower_bound(mark.key.settings.ttl()),
            unmarked_at: invoked_at.saturating_sub(mark.window),
        }
    }

    /// Returns `true` if the job is done.
    pub(super) async fn read(&mut self, acquisition: &Acquisition) -> Result<bool, Error> {
        let runtime = self.mark.key.runtime();
        let sent_at = runtime.now();
        if self.mark.read(acquisition).await? {
            return Ok(true);
        }
        if runtime.now().duration_since(self.unmarked_at) >= self.lifetime {
            return Err(Error::WindowElapsed {
                mark: self.mark.candidates[0].clone(),
            });
        }
        self.unmarked_at = sent_at;
        Ok(false)
    }

    /// Reads the mark, ignoring outages. The lock's retry policy decides how long to tolerate
    /// those.
    pub(super) async fn poll(&mut self, acquisition: &Acquisition) -> Result<bool, Error> {
        match self.read(acquisition).await {
            Err(Error::Undecided(_)) => Ok(false),
            result => result,
        }
    }

    /// Resolves when the job is done.
    pub(super) async fn done(&mut self, acquisition: &Acquisition) -> Result<(), Error> {
        let runtime = self.mark.key.runtime();
        loop {
            runtime
                .sleep_until(runtime.now().saturating_add(self.lifetime / 4))
                .await;
            if self.poll(acquisition).await? {
                return Ok(());
            }
        }
    }
}

/// Sends the mark to each node once, and succeeds when a quorum has a mark from any client.
///
/// Unlike a lock, a mark isn't rolled back after a failure. A request that timed out may still be
/// executed, and the next attempt relies on the key it sets.
async fn store_mark(nodes: &Arc<Nodes>, mark: &LockId, ttl: Ttl) -> Result<(), Error> {
    nodes.background.start()?;
    nodes.connect_to_acquire().await;
    let timeout = nodes.node_timeout(ttl);
    let deadline = nodes.now().saturating_add(timeout);
    let operation = Operation::Acquire { ttl, fence: None };
    let mut calls = nodes.send(nodes.quorum.all(), mark, operation, deadline);
    let mut responses = Responses::new(nodes.quorum);
    let mut errors = Vec::new();
    while let Some(call) = calls.next().await {
        responses.record(call.node, call.response());
        if let Err(error) = call.result {
            errors.push((call.node, error));
        }
        if responses.granted().union(responses.refused()).len() >= nodes.quorum.majority() {
            // Let the requests to slower nodes finish in the background.
            nodes.background.spawn(calls.drain(deadline, |_, _| None));
            return Ok(());
        }
    }
    responses.time_out();
    let report = Report::new(&nodes.labels, Action::Acquire, &mark.resources, responses)
        .with_errors(errors, timeout);
    Err(Error::Unavailable(Box::new(report)))
}

/// Returns `true` unless a majority responded. While the node list is being changed, a host with a
/// shorter list may have set the mark, and only a majority is guaranteed to include one of its
/// nodes.
fn is_undecided(status: &Status) -> bool {
    let failed = status.nodes().iter().filter_map(NodeResult::error).count();
    failed * 2 >= status.nodes().len()
}

/// The minimum time to keep retrying, regardless of the retry policy, because failing to set the
/// mark causes a duplicate run.
const MIN_RETRY_DURATION: Duration = Duration::from_secs(10);

const MAX_BACKOFF: Duration = Duration::from_millis(250);
