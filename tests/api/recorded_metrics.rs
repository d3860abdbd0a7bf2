//! Verifies that the metrics recorded against in-memory nodes exactly match those in the book.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use redlock_testkit::{MemoryNode, NodeExt, SimCluster, SimRuntime};
use redlocks::{
    Redlock,
    node::{Resource, Token, Ttl},
    observe::{MetricsObserver, Observer},
    settings::RestartPolicy,
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::sleep;

use crate::documented_metrics::{METRICS, Metric};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Triggers every kind of event on the current thread, with Tokio's clock paused.
fn run_scenario(observer: MetricsObserver) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(scenario(Arc::new(observer)));
}

async fn scenario(observer: Arc<dyn Observer>) {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    nodes[0].forbid_notifications();
    nodes[1].report_uptime();
    let builder = Redlock::builder()
        .nodes(nodes.clone())
        .observer(observer)
        .random(redlock_testkit::SimRandom::new(0));
    let redlock = builder.ttl(SECOND).node_timeout(50 * MS).build().unwrap();
    let name = Resource::new("job:42").unwrap();
    let lock = redlock.lock(name.clone());
    // Wait for another client's lock to expire, then acquire it, extend it, have renewal restore an
    // evicted key, and adopt it.
    let other = Token::from_bytes(b"the token of another client").unwrap();
    let ttl = Ttl::new(100 * MS).unwrap();
    for node in &nodes {
        node.acquire(&name, &other, ttl).await.unwrap();
    }
    let guard = lock.clone().timeout(SECOND).await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());
    guard.extend(SECOND).await.unwrap();
    nodes[1].evict(&name);
    sleep(400 * MS).await;
    let guard = redlock.adopt(&guard.into_lease()).await.unwrap();
    // Without a quorum, renewal fails and the lock expires.
    nodes[0].crash();
    nodes[1].crash();
    guard.lost().await;
    lock.try_acquire().await.unwrap_err();
    nodes[0].restart();
    nodes[1].restart();
    sleep(RestartPolicy::HEAD_START).await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let election = redlock.leader("job:42");
    election
        .run_with_shutdown(sleep(MS), async |term| term.shutdown_requested().await)
        .await
        .unwrap();
    let job = redlock.once("job:42", 1, 1_000 * MS);
    job.run(async |_| ()).await.unwrap();
    job.run(async |_| ()).await.unwrap();
    // A separate client keeps the adoption's lock out of the other counts.
    let unobserved = Redlock::builder().nodes(nodes.clone()).build().unwrap();
    for client in [&unobserved, &redlock] {
        let schedule = client.schedule("job:leap-day", "0 0 29 2 *");
        let run = schedule.run_with_shutdown(sleep(MS), async |_| ());
        run.await.unwrap();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

/// Everything that was recorded for one metric.
#[derive(Debug, Default)]
struct Recorded {
    kinds: BTreeSet<String>,
    units: BTreeSet<String>,
    descriptions: BTreeSet<String>,
    labels: BTreeSet<Vec<String>>,
    /// The sum of the recorded values for each combination of labels.
    series: BTreeMap<Vec<String>, f64>,
}

/// Defines a function that runs a scenario with a recorder for one version of `metrics`.
macro_rules! define_recorded {
    ($name:ident, $metrics:ident, $util:ident) => {
        fn $name(scenario: impl FnOnce()) -> BTreeMap<String, Recorded> {
            use $util::{
                MetricKind as Kind,
                debugging::{DebugValue, DebuggingRecorder},
            };

            let recorder = DebuggingRecorder::new();
            let snapshotter = recorder.snapshotter();
            $metrics::with_local_recorder(&recorder, scenario);
            let mut recorded = BTreeMap::<String, Recorded>::new();
            for (key, unit, description, value) in snapshotter.snapshot().into_vec() {
                let entry = recorded.entry(key.key().name().to_owned()).or_default();
                let (kind, sum) = match (key.kind(), value) {
                    (Kind::Counter, DebugValue::Counter(count)) => ("counter", count as f64),
                    (Kind::Gauge, DebugValue::Gauge(value)) => ("gauge", value.into_inner()),
                    (Kind::Histogram, DebugValue::Histogram(values)) => (
                        "histogram",
                        values.iter().map(|value| value.into_inner()).sum(),
                    ),
                    other => panic!("{other:?}"),
                };
                entry.kinds.insert(kind.to_owned());
                entry
                    .units
                    .extend(unit.map(|unit| unit.as_str().to_owned()));
                entry
                    .descriptions
                    .extend(description.map(|text| text.to_string()));
                let (names, values) = key
                    .key()
                    .labels()
                    .map(|label| (label.key().to_owned(), label.value().to_owned()))
                    .unzip();
                entry.labels.insert(names);
                entry.series.insert(values, sum);
            }
            recorded
        }
    };
}

define_recorded!(recorded, metrics, metrics_util);
define_recorded!(recorded_by_0_24, metrics_0_24, metrics_util_0_20);

fn assert_matches_docs(
    recorded: &BTreeMap<String, Recorded>,
    extra_labels: impl Fn(&Metric) -> Vec<&'static str>,
) {
    let names: Vec<_> = recorded.keys().map(String::as_str).collect();
    let mut listed: Vec<_> = METRICS.iter().map(|metric| metric.name).collect();
    listed.sort_unstable();
    assert_eq!(names, listed);
    for metric in METRICS.iter() {
        let only = |word: &str| BTreeSet::from([word.to_owned()]);
        let entry = &recorded[metric.name];
        assert_eq!(entry.kinds, only(metric.kind), "{}", metric.name);
        assert_eq!(entry.units, only(metric.unit), "{}", metric.name);
        assert_eq!(entry.descriptions, only(metric.meaning), "{}", metric.name);
        let labels: Vec<_> = metric
            .labels
            .iter()
            .copied()
            .chain(extra_labels(metric))
            .collect();
        assert_eq!(
            entry.labels.iter().collect::<Vec<_>>(),
            [&labels],
            "{}",
            metric.name
        );
    }
}

#[test]
fn recorded_metrics_match_documentation() {
    assert_default_metrics(&recorded(|| run_scenario(MetricsObserver::new())));
}

#[test]
fn metrics_0_24_recorder_receives_every_metric() {
    assert_default_metrics(&recorded_by_0_24(|| run_scenario(MetricsObserver::new())));
}

fn assert_default_metrics(recorded: &BTreeMap<String, Recorded>) {
    assert_matches_docs(recorded, |_| Vec::new());
    let sum = |name: &str, labels: &[&str]| {
        let labels: Vec<_> = labels.iter().map(|&label| label.to_owned()).collect();
        let series = &recorded[name].series;
        series
            .get(&labels)
            .copied()
            .unwrap_or_else(|| panic!("{name} {labels:?}: {series:?}"))
    };
    assert_eq!(sum("redlock_locks_held", &[]), 0.0);
    assert_eq!(sum("redlock_leader", &[]), 0.0);
    assert_eq!(sum("redlock_waiters", &[]), 0.0);
    assert_eq!(sum("redlock_attempts_total", &["granted"]), 3.0);
    assert_eq!(sum("redlock_jobs_total", &["ran"]), 1.0);
    assert_eq!(sum("redlock_jobs_total", &["skipped"]), 1.0);
    assert_eq!(sum("redlock_acquire_failures_total", &["contended"]), 1.0);
    assert_eq!(sum("redlock_acquire_failures_total", &["unavailable"]), 1.0);
    assert_eq!(sum("redlock_losses_total", &["expired"]), 1.0);
    assert_eq!(sum("redlock_restored_keys_total", &["b"]), 1.0);
    assert_eq!(
        sum("redlock_warnings_total", &["a", "no_notifications"]),
        1.0
    );
    assert_eq!(sum("redlock_warnings_total", &["b", "no_persistence"]), 1.0);
    assert_eq!(sum("redlock_warnings_total", &["b", "restart"]), 1.0);
    assert_eq!(
        sum("redlock_extensions_total", &["holder", "extended"]),
        1.0
    );
    assert!(sum("redlock_extensions_total", &["renewal", "failed"]) >= 1.0);
    assert!(sum("redlock_node_failures_total", &["a", "unreachable"]) >= 1.0);
    assert!(sum("redlock_releases_total", &["released"]) >= 1.0);
    let waited = sum("redlock_wait_seconds", &[]);
    assert!((0.1..0.11).contains(&waited), "{waited}");
    let held = sum("redlock_hold_seconds", &["detached"]);
    assert!((0.4..0.41).contains(&held), "{held}");
    let remaining = sum("redlock_remaining_seconds", &[]);
    assert!((1.0..2.0).contains(&remaining), "{remaining}");
}

#[test]
fn job_outcomes_start_from_zero_when_client_is_built() {
    let build = || drop(client(MetricsObserver::new()));
    for recorded in [recorded(build), recorded_by_0_24(build)] {
        assert_job_outcomes_are_zero(&recorded, &[]);
    }
}

#[test]
fn labeled_job_outcomes_start_from_zero_when_job_is_created() {
    let create = || {
        let redlock = client(MetricsObserver::new().resource_label(Resource::to_string));
        drop(redlock.once_per_tick("billing", SECOND));
    };
    for recorded in [recorded(create), recorded_by_0_24(create)] {
        assert_job_outcomes_are_zero(&recorded, &["billing"]);
    }
}

#[test]
fn restarted_host_reports_last_success_and_missed_ticks() {
    let sim = SimRuntime::new(1);
    sim.set_wall_clock(UNIX_EPOCH + 600 * SECOND);
    let cluster = SimCluster::new(&sim, 1);
    let run_host = |minutes: u32| {
        let builder = Redlock::builder().nodes(cluster.links());
        let builder = builder.runtime(sim.to_runtime());
        let recorded = recorded(|| {
            let redlock = builder.observer(MetricsObserver::new()).build().unwrap();
            let schedule = redlock.schedule("report", "@hourly");
            let schedule = schedule.start_within(60 * SECOND);
            let job = async |_| sim.sleep(5 * SECOND).await;
            let run = schedule.run_with_shutdown(sim.sleep(minutes * 60 * SECOND), job);
            sim.block_on(run).unwrap();
        });
        ["last_success_timestamp_seconds", "missed_ticks_total"].map(|name| {
            let series = &recorded[&format!("redlock_schedule_{name}")].series;
            series[&vec!["report".to_owned()]].floor()
        })
    };
    // The adoption stands in for a success until there is one.
    assert_eq!(run_host(1), [600.0, 0.0]);
    assert_eq!(run_host(60), [3605.0, 0.0]);
    sim.advance(2 * 3600 * SECOND);
    assert_eq!(run_host(1), [3605.0, 2.0]);
    sim.shutdown();
}

fn client(observer: MetricsObserver) -> Redlock {
    let builder = Redlock::builder().nodes(MemoryNode::cluster(1));
    builder.observer(observer).build().unwrap()
}

fn assert_job_outcomes_are_zero(recorded: &BTreeMap<String, Recorded>, other_labels: &[&str]) {
    let expected = ["ran", "skipped", "failed"].map(|outcome| {
        let labels = [&[outcome], other_labels].concat();
        (labels.into_iter().map(str::to_owned).collect(), 0.0)
    });
    assert_eq!(recorded["redlock_jobs_total"].series, expected.into());
}

#[test]
fn resource_label_uses_callback_result() {
    let kind = |resource: &Resource| resource.as_str().split(':').next().unwrap().to_owned();
    let recorded = recorded(|| run_scenario(MetricsObserver::new().resource_label(kind)));
    assert_matches_docs(&recorded, |metric| {
        if metric.labels.contains(&"node") {
            Vec::new()
        } else {
            vec!["resource"]
        }
    });
    for (name, entry) in &recorded {
        for values in entry.series.keys() {
            assert!(
                values.iter().all(|value| !value.contains("42")),
                "{name} {values:?}"
            );
        }
    }
    assert_eq!(
        recorded["redlock_locks_held"]
            .series
            .keys()
            .collect::<Vec<_>>(),
        [&["job"]]
    );
}
