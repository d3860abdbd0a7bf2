//! Reports once that a node keeps failing, and once that it is back.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::nodes::Nodes;
use crate::{
    events::{NodeRecovered, Observer, Warning},
    node::{NodeError, Operation},
    runtime::locked,
    types::{Delivery, FailureKind, Moment},
};

/// The recent failures of one node. They decide only what is reported.
#[derive(Default)]
pub(super) struct Health {
    /// For each kind of request that has not worked again, when it began to fail.
    failing_since: BTreeMap<Purpose, Moment>,
    last_failure: Moment,
    /// The latest error of these failures, unless only timeouts have followed one that says more.
    cause: Option<NodeError>,
    is_reported: bool,
    next_report_at: Moment,
}

/// What a request is for, as far as that matters for the health of a node.
///
/// An answer shows that requests of its own kind work, and those of the earlier kinds. It says
/// nothing about later kinds: a node whose writes hang still answers reads, and one that is out of
/// memory still renews locks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Read,
    Write,
    Acquire,
}

impl Purpose {
    pub(super) const fn of(operation: Operation) -> Self {
        match operation {
            Operation::Acquire { .. } => Self::Acquire,
            _ => Self::Write,
        }
    }

    /// The kind of request that must work again, after one of this kind has failed with `error`.
    fn affected_by(self, error: &NodeError) -> Self {
        match error.kind() {
            FailureKind::Unreachable | FailureKind::Closed => Self::Read,
            _ if error.delivery() == Delivery::Refused => self,
            _ => self.min(Self::Write),
        }
    }
}

impl Health {
    /// The start of the failures that an answer to such a request would end.
    fn since(&self, purpose: Purpose) -> Option<Moment> {
        let failures = self.failing_since.range(..=purpose);
        failures.map(|(_, since)| *since).min()
    }
}

impl Nodes {
    /// Records the outcome of a request: its error, or `None` for an answer.
    pub(super) fn record_health(&self, index: usize, purpose: Purpose, error: Option<&NodeError>) {
        match error {
            _ if !self.observers.want_warnings() => {}
            Some(error) => self.record_failure(index, purpose, error),
            None => self.record_answer(index, purpose),
        }
    }

    /// Records that another client holds the lock.
    ///
    /// A node can find that out without a write, so a refusal does not show that writes work again.
    /// But a follower gets no other answers, so it counts once the failures have stopped.
    pub(super) fn record_refusal(&self, index: usize, purpose: Purpose) {
        let is_in_doubt = |health: &Health| {
            health.is_reported && self.now().since(health.last_failure) < QUIET_TIME
        };
        let is_in_doubt = locked(&self.warned.health)
            .get(&index)
            .is_some_and(is_in_doubt);
        let shown = if is_in_doubt { Purpose::Read } else { purpose };
        self.record_health(index, shown, None);
    }

    fn record_failure(&self, index: usize, purpose: Purpose, error: &NodeError) {
        let now = self.now();
        let mut all = locked(&self.warned.health);
        let health = all.entry(index).or_default();
        let affected = purpose.affected_by(error);
        let since = health.since(affected).unwrap_or(now);
        health.failing_since.insert(affected, since);
        health.last_failure = now;
        let time = now.since(since);
        if time.is_zero() || error.kind() != FailureKind::TimedOut {
            health.cause = Some(error.clone());
        }
        if health.is_reported || time < SHORTEST_OUTAGE || now < health.next_report_at {
            return;
        }
        health.is_reported = true;
        health.next_report_at = now.after(REPORT_INTERVAL);
        let error = health.cause.as_ref().unwrap_or(error).clone();
        drop(all);
        let warning = Warning::FailingNode {
            label: Arc::clone(&self.labels[index]),
            time,
            error,
        };
        self.observers.notify(Observer::warning, &warning);
    }

    fn record_answer(&self, index: usize, purpose: Purpose) {
        let mut all = locked(&self.warned.health);
        let Some(health) = all.get_mut(&index) else {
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
            drop(all);
            let event = NodeRecovered {
                label: &self.labels[index],
                time: self.now().since(since),
            };
            self.observers.notify(Observer::node_recovered, &event);
        }
    }
}

/// Shorter outages are ordinary stalls.
const SHORTEST_OUTAGE: Duration = Duration::from_secs(3);

/// After this time without a failure, a node that only refuses is back.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// Keeps a flapping node from flooding the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
