//! Verifies the pause after a master restarts, in the cases where a real cluster or its client
//! library keeps holders from checking their locks for longer than usual.

use std::time::{Duration, Instant};

use redlocks_tests::{
    Adapter,
    server::{Cluster, Options},
    timeouts::{self, LONG},
};
use tokio::time::timeout;

use crate::support::cluster::name_on;

/// A master rejects requests for two seconds after it starts.
#[tokio::test]
#[ignore = "slow"]
async fn one_shard_on_a_standalone_url_is_paused_beyond_its_startup_delay() {
    let mut cluster = Cluster::with(1, &Options::new()).unwrap();
    let restarted = Instant::now();
    cluster[0].restart().unwrap();
    cluster.wait_until_ok().unwrap();
    let node = Adapter::REDIS_RS.open(&cluster[0].url());
    let redlock = timeouts::builder().node(node).build().unwrap();
    let _guard = redlock.lock("r").await.unwrap();
    assert!(restarted.elapsed() >= Duration::from_secs(3));
}

/// The `redis` crate sends nothing while it waits for the hung master to reload the slot map.
#[tokio::test]
#[ignore = "slow"]
async fn restart_is_paused_for_longer_while_another_master_hangs() {
    let options = Options::new().args(["--cluster-node-timeout", "600000"]);
    let mut cluster = Cluster::with(3, &options).unwrap();
    let name = name_on(&cluster, 2);
    let [holder, rival] = [(); 2].map(|()| {
        let node = Adapter::REDIS_RS.cluster(cluster.urls());
        let node = node.connect_timeout(Duration::from_secs(3));
        timeouts::builder().node(node).build().unwrap()
    });
    let guard = holder.lock(&name).await.unwrap();
    assert!(rival.lock(&name).try_acquire().await.unwrap().is_none());
    cluster[1].suspend();
    let restarted = Instant::now();
    cluster[2].restart().unwrap();
    let _next = rival.lock(&name).timeout(2 * LONG).await.unwrap();
    assert!(restarted.elapsed() >= Duration::from_secs(10));
    timeout(LONG, guard.lost()).await.unwrap();
}
