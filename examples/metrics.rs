//! Workers compete for locks while one of five nodes fails. Then the program prints the metrics in
//! the format of Prometheus.
//!
//! `cargo run --example metrics --features metrics`
//!
//! A real program serves this text over HTTP, for example with the listener of
//! `metrics-exporter-prometheus`. The Grafana dashboard `metrics_dashboard.json` shows these
//! metrics.

use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use redlocks::testkit::MemoryNode;
use redlocks::{Redlock, node::Resource, observe::MetricsObserver};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Export histograms, which unlike the default summaries can be aggregated across processes.
    let prometheus = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS)?
        .install_recorder()?;

    // The label is the part of the name before the colon. The whole name would create too many time
    // series.
    let kind = |resource: &Resource| match resource.as_str().split_once(':') {
        Some((kind, _)) => kind.to_owned(),
        None => "other".to_owned(),
    };
    let observer = MetricsObserver::new().resource_label(kind);

    let nodes = ["a", "b", "c", "d", "e"].map(MemoryNode::named);
    let redlock = Redlock::builder()
        .nodes(nodes.clone())
        .ttl(Duration::from_millis(600))
        .node_timeout(Duration::from_millis(50))
        .observer(observer)
        .build()?;

    let mut workers = Vec::new();
    for number in 0..8 {
        let lock = redlock.lock(format!("order:{}", number % 2));
        workers.push(tokio::spawn(async move {
            for _ in 0..5 {
                let guard = lock.clone().timeout(Duration::from_secs(10)).await?;
                tokio::time::sleep(Duration::from_millis(5)).await;
                guard.release().await;
            }
            Ok::<(), redlocks::Error>(())
        }));
    }
    // This lock is renewed, and one failing node does not end it.
    let report = redlock.lock("report:daily").await?;
    nodes[4].crash_and_forget();
    tokio::time::sleep(Duration::from_millis(500)).await;
    nodes[4].restart();
    tokio::time::sleep(Duration::from_millis(500)).await;
    for worker in workers {
        worker.await??;
    }
    // The work is skipped, because the lock is held. The metrics count this as a failure.
    let work = async |_lease| println!("writing a second report");
    redlock.lock("report:daily").try_run(work).await?;
    print!("{}", prometheus.render());
    report.release().await;
    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

/// The bounds of the histogram buckets in seconds, from a network round trip to a job of a minute.
const BUCKETS: [f64; 12] = [
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0,
];
