//! Runs the outage suite for each kind of connection, against a real Redis server behind a proxy.
//! Nodes opened from URLs are covered by `faults::outages` and `tests/backends`.

use std::time::Instant;

use redlocks::{Redlock, settings::RestartPolicy};
use redlocks_tests::{
    outages::{self, Outage},
    server::Cluster,
};
use tokio::runtime;

use super::kind::{Kind, Timeouts};
use crate::locks::support::{LONG, MS};

#[test]
#[ignore = "repeat"]
fn exhaustive_redis_client() {
    assert_survives_outages(Kind::RedisClient);
}

#[test]
#[ignore = "repeat"]
fn exhaustive_connection_manager() {
    assert_survives_outages(Kind::ConnectionManager);
}

#[test]
#[ignore = "repeat"]
fn exhaustive_deadpool() {
    assert_survives_outages(Kind::Deadpool);
}

#[test]
#[ignore = "repeat"]
fn exhaustive_fred_config() {
    assert_survives_outages(Kind::FredConfig);
}

/// A cluster connection recovers after a master hangs or crashes. The full suite can't run on a
/// cluster, whose client bypasses the proxy by connecting to the addresses that the servers
/// announce.
#[tokio::test]
#[ignore = "cluster"]
async fn cluster_connection() {
    let mut cluster = Cluster::start().unwrap();
    let url = cluster[0].url();
    let node = Kind::ClusterConnection
        .open(&url, Timeouts::Default, RestartPolicy::default())
        .await;
    let redlock = Redlock::builder()
        .node(node.unwrap())
        .node_timeout(500 * MS)
        .build()
        .unwrap();
    let owner = cluster.owner(cluster.slot("job").unwrap()).unwrap();
    let lock_and_release = async || {
        let start = Instant::now();
        while let Err(error) = redlock.lock("job").run(async |_| ()).await {
            assert!(start.elapsed() < LONG, "{error}");
            tokio::time::sleep(10 * MS).await;
        }
    };
    lock_and_release().await;

    cluster[owner].suspend();
    redlock.lock("job").try_acquire().await.unwrap_err();
    cluster[owner].resume();
    lock_and_release().await;

    cluster[owner].kill();
    redlock.lock("job").try_acquire().await.unwrap_err();
    cluster[owner].restart().unwrap();
    lock_and_release().await;
}

fn assert_survives_outages(kind: Kind) {
    let connect = |url: String| async move {
        kind.open(&url, Timeouts::Default, RestartPolicy::default())
            .await
    };
    let mut failures = Vec::new();
    for outage in Outage::ALL {
        if let Some(reason) = skip_reason(kind, outage) {
            println!("{outage:?} does not apply: {reason}");
            continue;
        }
        // Use a fresh runtime, because the suite counts its tasks to detect leaks.
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        match runtime.block_on(outages::run(outage, connect)) {
            Ok(report) => println!("{report}"),
            Err(error) => failures.push(format!("{outage:?}: {error}")),
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Returns the reason to skip `outage` for this kind of connection, if any.
fn skip_reason(kind: Kind, outage: Outage) -> Option<&'static str> {
    match outage {
        _ if kind != Kind::ConnectionManager => None,
        Outage::AbsentAtStart | Outage::WrongPassword => {
            Some("the application cannot connect, so it has no connection to lend")
        }
        Outage::Failover | Outage::DeadConnection | Outage::DeadConnectionWhileReading => {
            Some("the connection stays open, and only the application's client can replace it")
        }
        _ => None,
    }
}
