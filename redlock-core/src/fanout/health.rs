//! Reports once that a node keeps failing, and once that it is back.

use std::{sync::Arc, time::Duration};

use super::nodes::Nodes;
use crate::{
    events::{NodeRecovered, Observer, Warning},
    node::NodeError,
    runtime::locked,
    types::{FailureKind, Moment},
};

/// The recent failures of one node. They decide only what is reported.
#[derive(Default)]
pub(super) struct Health {
    /// The first failure since the last answer.
    failing_since: Option<Moment>,
    /// The latest error since then, unless only timeouts have followed one that says more.
    cause: Option<NodeError>,
    is_reported: bool,
    next_report_at: Moment,
}

impl Nodes {
    /// Records the outcome of a request: its error, or `None` for an answer.
    pub(super) fn record_health(&self, index: usize, error: Option<&NodeError>) {
        match error {
            _ if !self.observers.want_warnings() => {}
            Some(error) => self.record_failure(index, error),
            None => self.record_answer(index),
        }
    }

    fn record_failure(&self, index: usize, error: &NodeError) {
        let now = self.now();
        let mut all = locked(&self.warned.health);
        let health = all.entry(index).or_default();
        let time = now.since(*health.failing_since.get_or_insert(now));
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

    fn record_answer(&self, index: usize) {
        let mut all = locked(&self.warned.health);
        if let Some(health) = all.get_mut(&index)
            && let Some(since) = health.failing_since.take()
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
