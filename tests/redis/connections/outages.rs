//! Runs the outage suite for each kind of connection. The adapters run it for nodes from URLs.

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
fn exhaustive_multiplexed_connection() {
    assert_survives_outages(Kind::MultiplexedConnection);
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

/// The suite does not apply to a cluster: its client connects to the addresses that the servers
/// announce, and so bypasses the proxy. This test has the outages that need no proxy.
#[tokio::test]
#[ignore = "cluster"]
async fn cluster_connection() {
    let mut cluster = Cluster::start().unwrap();
    let url = cluster[0].url();
    let node = Kind::ClusterConnection
        .open(&url, Timeouts::Default, RestartPolicy::Trust)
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

    cluster[owner].stop();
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
        kind.open(&url, Timeouts::Default, RestartPolicy::Trust)
            .await
    };
    let mut failures = Vec::new();
    for outage in Outage::ALL {
        if let Some(reason) = exemption(kind, outage) {
            println!("{outage:?} does not apply: {reason}");
            continue;
        }
        // The suite counts the tasks of its runtime.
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

/// Why an outage does not apply to a kind of connection.
fn exemption(kind: Kind, outage: Outage) -> Option<&'static str> {
    let is_borrowed = matches!(kind, Kind::ConnectionManager | Kind::MultiplexedConnection);
    match outage {
        _ if !is_borrowed => None,
        Outage::AbsentAtStart | Outage::WrongPassword => {
            Some("the program cannot connect, so it has no connection to lend")
        }
        Outage::Failover | Outage::DeadConnection | Outage::DeadConnectionWhileReading => {
            Some("the connection stays open, and only the program's client can replace it")
        }
        Outage::Killed
        | Outage::Refused
        | Outage::CutInReply
        | Outage::LostReplies
        | Outage::LostRequests
        | Outage::LateRequest
        | Outage::ClosedWhileIdle
            if kind == Kind::MultiplexedConnection =>
        {
            Some("the connection ends, and this kind never reconnects")
        }
        _ => None,
    }
}
