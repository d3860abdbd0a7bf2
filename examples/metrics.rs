//! Runs workers that contend for locks while one of five nodes fails, then prints the resulting
//! metrics in the Prometheus text format.
//!
//! `cargo run --example metrics --features metrics`
//!
//! A real application would serve the metrics over HTTP, for example with the listener in
//! `metrics-exporter-prometheus`. To visualize them, import `metrics_dashboard.json` into Grafana.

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

    // Label "lock:order:1" as "order", to keep cardinality low.
    let kind = |resource: &Resource| match resource
        .as_str()
        .trim_start_matches("lock:")
        .split_once(':')
    {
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
        let lock = redlock.lock(format!("lock:order:{}", number % 2));
        workers.push(tokio::spawn(async move {
            for _ in 0..5 {
                let guard = lock.clone().timeout(Duration::from_secs(10)).await?;
                tokio::time::sleep(Duration::from_millis(5)).await;
                guard.release().await;
            }
            Ok::<(), redlocks::Error>(())
        }));
    }
    // This lock is renewed automatically and survives the failure of one node.
    let report = redlock.lock("lock:report:daily").await?;
    nodes[4].crash_with_data_loss();
    tokio::time::sleep(Duration::from_millis(500)).await;
    nodes[4].restart();
    // An emptied node grants nothing for a second. After that, a renewal restores its key.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for worker in workers {
        worker.await??;
    }
    // The work is skipped, because the lock is held. The metrics count this as a failure.
    let work = async |_| println!("writing a second report");
    redlock.lock("lock:report:daily").try_run(work).await?;
    print!("{}", prometheus.render());
    report.release().await;
    redlock.flush(Duration::from_secs(2)).await;
    Ok(())
}

/// Histogram bucket bounds in seconds, ranging from a network round trip to a one-minute job.
const BUCKETS: [f64; 12] = [
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0,
];
