//! Tracks node health so that each sustained outage and each recovery is reported once.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::nodes::Nodes;
use crate::{
    events::{NodeRecovered, Observer, Warning},
    node::{NodeError, Operation},
    runtime::locked,
    types::{Delivery, FailureKind, Moment},
};

/// A node's recent failures. These are only used for reporting and never affect locking.
#[derive(Default)]
pub(super) struct Health {
    /// When each kind of request that is currently failing first failed.
    failing_since: BTreeMap<Purpose, Moment>,
    last_failure: Moment,
    /// The most recent error, except that a timeout never replaces a more informative one.
    cause: Option<NodeError>,
    is_reported: bool,
    next_report_at: Moment,
}

/// Classifies requests for health tracking.
///
/// A response shows that its own kind of request works, along with every kind listed before it, but
/// says nothing about later kinds. For example, a node with stalled writes still serves reads, and
/// a node that is out of memory still renews locks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Read,
    Write,
    Acquire,
}

impl Purpose {
    pub(super) const fn for_operation(operation: Operation) -> Self {
        match operation {
            Operation::Acquire { .. } => Self::Acquire,
            _ => Self::Write,
        }
    }

    /// Returns the kind of request that must succeed to show that the node has recovered from
    /// `error`.
    fn affected_by(self, error: &NodeError) -> Self {
        match error.kind() {
            FailureKind::Unreachable | FailureKind::Closed => Self::Read,
            _ if error.delivery() == Delivery::Refused => self,
            _ => self.min(Self::Write),
        }
    }
}

impl Health {
    /// Returns the start of the earliest failure that a successful `purpose` request would clear.
    fn since(&self, purpose: Purpose) -> Option<Moment> {
        let failures = self.failing_since.range(..=purpose);
        failures.map(|(_, since)| *since).min()
    }
}

impl Nodes {
    /// Records a request's outcome. `error` is `None` if the node responded normally.
    pub(super) fn record_health(&self, index: usize, purpose: Purpose, error: Option<&NodeError>) {
        match error {
            _ if !self.observers.wants_warnings() => {}
            Some(error) => self.record_failure(index, purpose, error),
            None => self.record_success(index, purpose),
        }
    }

    /// Records that a node refused a request because another client holds the lock.
    ///
    /// A node can refuse without writing anything, so this doesn't prove that writes have
    /// recovered. However, refusals are all that a follower ever receives, so they count as a
    /// recovery once the failures have stopped for [`QUIET_PERIOD`].
    pub(super) fn record_refusal(&self, index: usize, purpose: Purpose) {
        let is_in_doubt = |health: &Health| {
            health.is_reported && self.now().duration_since(health.last_failure) < QUIET_PERIOD
        };
        let is_in_doubt = locked(&self.warnings.health)
            .get(&index)
            .is_some_and(is_in_doubt);
        let proven = if is_in_doubt { Purpose::Read } else { purpose };
        self.record_health(index, proven, None);
    }

    fn record_failure(&self, index: usize, purpose: Purpose, error: &NodeError) {
        let now = self.now();
        let mut by_node = locked(&self.warnings.health);
        let health = by_node.entry(index).or_default();
        let affected = purpose.affected_by(error);
        let since = health.since(affected).unwrap_or(now);
        health.failing_since.insert(affected, since);
        health.last_failure = now;
        let elapsed = now.duration_since(since);
        if elapsed.is_zero() || error.kind() != FailureKind::TimedOut {
            health.cause = Some(error.clone());
        }
        if health.is_reported || elapsed < MIN_REPORTED_OUTAGE || now < health.next_report_at {
            return;
        }
        health.is_reported = true;
        health.next_report_at = now.saturating_add(REPORT_INTERVAL);
        let error = health.cause.as_ref().unwrap_or(error).clone();
        drop(by_node);
        let warning = Warning::FailingNode {
            label: Arc::clone(&self.labels[index]),
            elapsed,
            error,
        };
        self.observers.notify(Observer::warning, &warning);
    }

    fn record_success(&self, index: usize, purpose: Purpose) {
        let mut by_node = locked(&self.warnings.health);
        let Some(health) = by_node.get_mut(&index) else {
            return;
        };
        let since = health.since(purpose);
        health
            .failing_since
            .retain(|affected, _| *affected > purpose);
        if let Some(since) = since
            && health.failing_since.is_empty()
            && health.is_reported
        {
            health.is_reported = false;
            drop(by_node);
            let event = NodeRecovered {
                label: &self.labels[index],
                elapsed: self.now().duration_since(since),
            };
            self.observers.notify(Observer::node_recovered, &event);
        }
    }
}

/// Failures that last less than this are treated as routine stalls and aren't reported.
const MIN_REPORTED_OUTAGE: Duration = Duration::from_secs(3);

/// How long a node must go without failures before a refusal counts as a recovery.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// Keeps a flapping node from flooding the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
