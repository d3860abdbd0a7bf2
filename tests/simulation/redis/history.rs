//! The faults of a run. They determine how the world behaves, and what the checks may excuse.

use std::{ops::Range, time::Duration};

use redlock_core::Token;

/// A span of time, measured from the origin of the run.
pub(super) type Span = Range<Duration>;

#[derive(Default)]
pub(super) struct History {
    conditions: Vec<(Condition, Span)>,
    pub(super) replacements: Vec<Replacement>,
}

/// A fault that lasts for a while. Hosts and servers are given by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// No task of this host runs, and its connections carry nothing.
    Frozen(usize),
    /// The link between a host and a server holds back everything.
    Cut {
        host: usize,
        server: usize,
    },
    /// The server executes nothing.
    Stalled(usize),
    /// The server isn't running.
    Down(usize),
    /// The server rejects commands on keys, because it's loading or rejoining its cluster.
    Starting(usize),
    DeniesInfo(usize),
    /// A range of hash slots is being migrated to another server.
    Migrating {
        range: usize,
        to: usize,
    },
}

/// A restart or failover.
#[derive(Debug)]
pub(super) struct Replacement {
    pub(super) server: usize,
    /// From the end of the old process until the new one serves requests.
    pub(super) outage: Span,
    /// Whether the new process's uptime hides that it has only just become usable.
    pub(super) looks_older: bool,
    pub(super) lost_tokens: Vec<Token>,
}

impl History {
    pub(super) fn add(&mut self, condition: Condition, span: Span) {
        self.conditions.push((condition, span));
    }

    /// Iterates over the conditions that are in effect at some point of `span`, or at its end.
    pub(super) fn during(&self, span: &Span) -> impl Iterator<Item = &(Condition, Span)> {
        let overlaps = |other: &Span| other.start <= span.end && span.start < other.end;
        self.conditions.iter().filter(move |(_, it)| overlaps(it))
    }

    pub(super) fn had(&self, condition: Condition, span: &Span) -> bool {
        self.during(span).any(|(other, _)| *other == condition)
    }

    /// Returns when one of `conditions` ends, if any is in effect at `now`.
    pub(super) fn end_of(&self, conditions: &[Condition], now: Duration) -> Option<Duration> {
        let span = now..now;
        let mut active = self.during(&span);
        let (_, span) = active.find(|(condition, _)| conditions.contains(condition))?;
        Some(span.end)
    }

    pub(super) fn has(&self, condition: Condition, now: Duration) -> bool {
        self.had(condition, &(now..now))
    }

    /// Returns for how much of `span` the server was of no use to the host, if it was at all.
    /// Conditions that overlap are counted separately.
    pub(super) fn outage(&self, host: usize, server: usize, span: &Span) -> Option<Duration> {
        let causes = [
            Condition::Frozen(host),
            Condition::Cut { host, server },
            Condition::Stalled(server),
            Condition::Down(server),
            Condition::Starting(server),
        ];
        self.during(span)
            .filter(|(condition, _)| causes.contains(condition))
            .map(|(_, it)| it.end.min(span.end) - it.start.max(span.start))
            .reduce(Duration::saturating_add)
    }
}
