//! Reports once that a node keeps failing, and once that it is back.

use std::{sync::Arc, time::Duration};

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
    /// The first failure since the last answer.
    failing_since: Option<Moment>,
    /// The start of a failure in which the node has rejected acquires. Only an answered acquire
    /// ends it, because a node that rejects writes still answers other requests.
    acquires_failing_since: Option<Moment>,
    /// The latest error since then, unless only timeouts have followed one that says more.
    cause: Option<NodeError>,
    is_reported: bool,
    next_report_at: Moment,
}

/// What a request is for, as far as that matters for the health of a node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Acquire,
    Other,
}

impl Purpose {
    pub(super) const fn of(operation: Operation) -> Self {
        match operation {
            Operation::Acquire { .. } => Self::Acquire,
            _ => Self::Other,
        }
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

    fn record_failure(&self, index: usize, purpose: Purpose, error: &NodeError) {
        let now = self.now();
        let mut all = locked(&self.warned.health);
        let health = all.entry(index).or_default();
        let mut since = *health.failing_since.get_or_insert(now);
        if purpose == Purpose::Acquire && error.delivery() == Delivery::Refused {
            since = *health.acquires_failing_since.get_or_insert(since);
        }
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
        let since = health.failing_since.take();
        if purpose != Purpose::Acquire && health.acquires_failing_since.is_some() {
            return;
        }
        if let Some(since) = health.acquires_failing_since.take().or(since)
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

/// Keeps a flapping node from flooding the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
