use std::{sync::Arc, time::Duration};

use metrics::{Gauge, Histogram, Label, Unit};
use redlock_core::{
    AcquireFailed, AcquireFailure, Acquired, Adopted, AttemptFinished, ExtendFailed, Extended,
    HandedOn, KeyRestored, LongWait, Lost, NodeFailed, Observer, ReleaseFinished, Released,
    Resource, ResourceSet, WaitFinished, WaitStarted, Warning,
};

use super::label_values;

/// Records the [`METRICS`] with the crate `metrics`.
///
/// Install a recorder before the first lock is acquired. Without one, the metrics are lost, and the
/// gauges would miss locks that are already held.
///
/// All labels have low cardinality: their values are outcomes, reasons and node labels.
#[derive(Clone, derive_more::Debug)]
pub struct MetricsObserver {
    #[debug("{}", resource_label.is_some())]
    resource_label: Option<Arc<ResourceLabel>>,
}

type ResourceLabel = dyn Fn(&Resource) -> String + Send + Sync;

/// One value for each of [`Metric::labels`].
type LabelValues<'a> = &'a [&'static str];

impl MetricsObserver {
    /// Creates an observer, and registers the descriptions of the metrics. Install the recorder
    /// first.
    #[must_use]
    pub fn new() -> Self {
        for Metric {
            name,
            kind,
            meaning,
            ..
        } in METRICS.iter().copied()
        {
            match kind {
                MetricKind::Counter => metrics::describe_counter!(name, Unit::Count, meaning),
                MetricKind::Gauge => metrics::describe_gauge!(name, Unit::Count, meaning),
                MetricKind::Histogram => metrics::describe_histogram!(name, Unit::Seconds, meaning),
            }
        }
        Self {
            resource_label: None,
        }
    }

    /// Adds the label `resource` to all metrics [about a resource](Metric::of_resource). The
    /// function returns its value.
    ///
    /// Each value creates time series that are kept forever. Return one of a few values, such as
    /// the first part of the name, and never the input of users. Always return the same value for
    /// the same resource, or the gauges become wrong. A lock with several resources counts once,
    /// with the value of the first one in alphabetical order.
    #[must_use]
    pub fn resource_label<L: Into<String>>(
        mut self,
        label: impl Fn(&Resource) -> L + Send + Sync + 'static,
    ) -> Self {
        self.resource_label = Some(Arc::new(move |resource| label(resource).into()));
        self
    }

    fn count(&self, metric: Metric, resources: &ResourceSet, values: LabelValues) {
        metrics::counter!(metric.name, self.labels(metric, resources, values)).increment(1);
    }

    fn gauge(&self, metric: Metric, resources: &ResourceSet) -> Gauge {
        metrics::gauge!(metric.name, self.labels(metric, resources, &[]))
    }

    fn histogram(&self, metric: Metric, resources: &ResourceSet, values: LabelValues) -> Histogram {
        metrics::histogram!(metric.name, self.labels(metric, resources, values))
    }

    fn labels(&self, metric: Metric, resources: &ResourceSet, values: LabelValues) -> Vec<Label> {
        let own = metric.labels.iter().zip(values);
        let own = own.map(|(&name, &value)| Label::from_static_parts(name, value));
        let label = self
            .resource_label
            .as_ref()
            .map(|label| label(resources.first()));
        own.chain(label.map(|label| Label::new("resource", label)))
            .collect()
    }

    fn record_end(&self, resources: &ResourceSet, ending: &'static str, held: Duration) {
        self.gauge(HELD, resources).decrement(1.0);
        self.histogram(HOLD_SECONDS, resources, &[ending])
            .record(held);
    }
}

fn count_for_node(metric: Metric, values: &[&str]) {
    let labels = metric.labels.iter().zip(values);
    let labels = labels.map(|(&name, &value)| Label::new(name, value.to_owned()));
    metrics::counter!(metric.name, labels.collect::<Vec<_>>()).increment(1);
}

impl Default for MetricsObserver {
    fn default() -> Self {
        Self::new()
    }
}

#[deny(clippy::missing_trait_methods)]
impl Observer for MetricsObserver {
    fn warning(&self, warning: &Warning) {
        count_for_node(WARNINGS, &[warning.node(), warning.kind()]);
    }

    fn attempt_finished(&self, event: &AttemptFinished<'_>) {
        let outcome = event.failure.map_or("granted", AcquireFailure::name);
        self.count(ATTEMPTS, event.resources, &[outcome]);
        self.histogram(ATTEMPT_SECONDS, event.resources, &[])
            .record(event.took);
    }

    fn wait_started(&self, event: &WaitStarted<'_>) {
        self.gauge(WAITERS, event.resources).increment(1.0);
    }

    /// Records nothing, because `wait_started` has already counted this waiter.
    fn long_wait(&self, _: &LongWait<'_>) {}

    fn wait_finished(&self, event: &WaitFinished<'_>) {
        self.gauge(WAITERS, event.resources).decrement(1.0);
    }

    fn acquired(&self, event: &Acquired<'_>) {
        self.histogram(WAIT_SECONDS, event.resources, &[])
            .record(event.waited);
        self.gauge(HELD, event.resources).increment(1.0);
    }

    fn acquire_failed(&self, event: &AcquireFailed<'_>) {
        self.count(FAILURES, event.resources, &[event.reason.name()]);
    }

    fn adopted(&self, event: &Adopted<'_>) {
        self.gauge(HELD, event.resources).increment(1.0);
    }

    fn extended(&self, event: &Extended<'_>) {
        self.count(EXTENSIONS, event.resources, &[event.by.name(), "extended"]);
        self.histogram(MARGIN_SECONDS, event.resources, &[])
            .record(event.margin);
    }

    fn extend_failed(&self, event: &ExtendFailed<'_>) {
        self.count(EXTENSIONS, event.resources, &[event.by.name(), "failed"]);
    }

    fn key_restored(&self, event: &KeyRestored<'_>) {
        count_for_node(HEALS, &[event.label]);
    }

    fn lost(&self, event: &Lost<'_>) {
        self.count(LOSSES, event.resources, &[label_values::loss(event.reason)]);
        self.record_end(event.resources, "lost", event.held);
    }

    fn released(&self, event: &Released<'_>) {
        self.record_end(event.resources, "released", event.held);
    }

    fn handed_on(&self, event: &HandedOn<'_>) {
        self.record_end(event.resources, "handed_on", event.held);
    }

    fn release_finished(&self, event: &ReleaseFinished<'_>) {
        self.count(
            RELEASES,
            event.resources,
            &[label_values::release(event.outcome)],
        );
    }

    fn node_failed(&self, event: &NodeFailed<'_>) {
        let kind = label_values::failure(event.error.kind());
        count_for_node(NODE_FAILURES, &[event.error.label(), kind]);
    }
}

/// A metric that a [`MetricsObserver`] records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metric {
    /// The name under which the metric is exported.
    pub name: &'static str,
    /// Whether the metric is a counter, a gauge or a histogram.
    pub kind: MetricKind,
    /// The names of the labels, without the optional label
    /// [`resource`](MetricsObserver::resource_label).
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

/// Defines the metrics, and the list of all of them.
macro_rules! metrics {
    ($($constant:ident: $kind:ident, $name:literal, $labels:expr, $meaning:literal;)*) => {
        $(const $constant: Metric = Metric {
            name: $name,
            kind: MetricKind::$kind,
            labels: &$labels,
            of_resource: !is_about_node(&$labels),
            meaning: $meaning,
        };)*

        /// All metrics.
        pub const METRICS: &[Metric] = &[$($constant),*];
    };
}

metrics! {
    ATTEMPTS: Counter, "redlock_attempts_total", ["outcome"], "attempts to acquire a lock";
    ATTEMPT_SECONDS: Histogram, "redlock_attempt_seconds", [], "duration of an attempt";
    WAIT_SECONDS: Histogram, "redlock_wait_seconds", [],
        "time from the call until the lock was acquired";
    FAILURES: Counter, "redlock_failures_total", ["reason"], "calls that ended without a lock";
    WAITERS: Gauge, "redlock_waiters", [], "calls that wait for a lock";
    HELD: Gauge, "redlock_held", [], "locks that are held";
    HOLD_SECONDS: Histogram, "redlock_hold_seconds", ["ending"], "how long locks were held";
    EXTENSIONS: Counter, "redlock_extensions_total", ["by", "outcome"],
        "extensions, by the renewal or by the holder";
    MARGIN_SECONDS: Histogram, "redlock_margin_seconds", [],
        "validity that was left when a lock was extended";
    LOSSES: Counter, "redlock_losses_total", ["reason"], "locks that were lost";
    RELEASES: Counter, "redlock_releases_total", ["outcome"],
        "results of releases, if the program waited for them";
    HEALS: Counter, "redlock_heals_total", ["node"],
        "keys of held locks that were restored on a node";
    NODE_FAILURES: Counter, "redlock_node_failures_total", ["node", "kind"],
        "requests that failed or timed out";
    WARNINGS: Counter, "redlock_warnings_total", ["node", "kind"],
        "problems of nodes that an operator should fix";
}

const fn is_about_node(labels: &[&str]) -> bool {
    !labels.is_empty() && matches!(labels[0].as_bytes(), b"node")
}
