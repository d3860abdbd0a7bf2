//! The names, labels and descriptions of all metrics.

/// A metric that a [`MetricsObserver`](super::MetricsObserver) records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metric {
    /// The name under which the metric is exported.
    pub name: &'static str,
    /// Whether the metric is a counter, a gauge or a histogram.
    pub kind: MetricKind,
    /// The names of the labels, without the optional label
    /// [`resource`](super::MetricsObserver::resource_label).
    pub labels: &'static [&'static str],
    /// Whether the metric is about a resource, and can have the label `resource`.
    pub of_resource: bool,
    /// The description that is registered with the recorder.
    pub meaning: &'static str,
}

/// The kind of a [`Metric`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MetricKind {
    /// A number that only grows.
    Counter,
    /// A number that can go up and down.
    Gauge,
    /// The distribution of durations.
    Histogram,
}

/// All metrics.
pub const METRICS: &[Metric] = &[
    ATTEMPTS,
    ATTEMPT_SECONDS,
    WAIT_SECONDS,
    FAILURES,
    WAITERS,
    HELD,
    LEADER,
    JOBS,
    HOLD_SECONDS,
    EXTENSIONS,
    REMAINING_SECONDS,
    LOSSES,
    RELEASES,
    RESTORED_KEYS,
    NODE_FAILURES,
    WARNINGS,
];

pub(super) const ATTEMPTS: Metric = Metric {
    name: "redlock_attempts_total",
    kind: MetricKind::Counter,
    labels: &["outcome"],
    of_resource: true,
    meaning: "attempts to acquire a lock",
};

pub(super) const ATTEMPT_SECONDS: Metric = Metric {
    name: "redlock_attempt_seconds",
    kind: MetricKind::Histogram,
    labels: &[],
    of_resource: true,
    meaning: "duration of an attempt",
};

pub(super) const WAIT_SECONDS: Metric = Metric {
    name: "redlock_wait_seconds",
    kind: MetricKind::Histogram,
    labels: &[],
    of_resource: true,
    meaning: "time from the call until the lock was acquired",
};

pub(super) const FAILURES: Metric = Metric {
    name: "redlock_failures_total",
    kind: MetricKind::Counter,
    labels: &["reason"],
    of_resource: true,
    meaning: "calls that ended without a lock",
};

pub(super) const WAITERS: Metric = Metric {
    name: "redlock_waiters",
    kind: MetricKind::Gauge,
    labels: &[],
    of_resource: true,
    meaning: "calls that wait for a lock",
};

pub(super) const HELD: Metric = Metric {
    name: "redlock_held",
    kind: MetricKind::Gauge,
    labels: &[],
    of_resource: true,
    meaning: "locks that are held",
};

pub(super) const LEADER: Metric = Metric {
    name: "redlock_leader",
    kind: MetricKind::Gauge,
    labels: &[],
    of_resource: true,
    meaning: "elections in which this process is the leader",
};

pub(super) const JOBS: Metric = Metric {
    name: "redlock_jobs_total",
    kind: MetricKind::Counter,
    labels: &["outcome"],
    of_resource: true,
    meaning: "starts of scheduled jobs",
};

pub(super) const HOLD_SECONDS: Metric = Metric {
    name: "redlock_hold_seconds",
    kind: MetricKind::Histogram,
    labels: &["ending"],
    of_resource: true,
    meaning: "how long locks were held",
};

pub(super) const EXTENSIONS: Metric = Metric {
    name: "redlock_extensions_total",
    kind: MetricKind::Counter,
    labels: &["by", "outcome"],
    of_resource: true,
    meaning: "extensions, by the renewal or by the holder",
};

pub(super) const REMAINING_SECONDS: Metric = Metric {
    name: "redlock_remaining_seconds",
    kind: MetricKind::Histogram,
    labels: &[],
    of_resource: true,
    meaning: "validity that was left when a lock was extended",
};

pub(super) const LOSSES: Metric = Metric {
    name: "redlock_losses_total",
    kind: MetricKind::Counter,
    labels: &["reason"],
    of_resource: true,
    meaning: "locks that were lost",
};

pub(super) const RELEASES: Metric = Metric {
    name: "redlock_releases_total",
    kind: MetricKind::Counter,
    labels: &["outcome"],
    of_resource: true,
    meaning: "results of releases, if the program waited for them",
};

pub(super) const RESTORED_KEYS: Metric = Metric {
    name: "redlock_restored_keys_total",
    kind: MetricKind::Counter,
    labels: &["node"],
    of_resource: false,
    meaning: "keys of held locks that were restored on a node",
};

pub(super) const NODE_FAILURES: Metric = Metric {
    name: "redlock_node_failures_total",
    kind: MetricKind::Counter,
    labels: &["node", "kind"],
    of_resource: false,
    meaning: "requests that failed or timed out",
};

pub(super) const WARNINGS: Metric = Metric {
    name: "redlock_warnings_total",
    kind: MetricKind::Counter,
    labels: &["node", "kind"],
    of_resource: false,
    meaning: "problems of nodes that an operator should fix",
};
