//! Verifies that fencing tokens keep increasing after a failover promotes a replica with a stale
//! counter, using real Sentinel and Redis Cluster deployments.

use redlock_core::{Fence, Redlock};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Cluster, Options, Sentinel, Server},
};

use crate::support::assert_eventually;

each_adapter!(
    #[ignore = "slow"]
    fencing_tokens_increase_after_sentinel_failover
);
async fn fencing_tokens_increase_after_sentinel_failover(adapter: Adapter) {
    let mut deployment = Sentinel::start(1, 1).unwrap();
    let node = adapter.sentinel(&deployment);
    let last = lock_while_lagging(node, &deployment.servers()[1]).await;

    let old_master = deployment.master().unwrap().port();
    deployment.planned_failover().unwrap();
    deployment.wait_for_promotion(old_master).unwrap();

    let next = next_fence(adapter.sentinel(&deployment)).await;
    assert!(next > last, "expected {next} > {last}");
}

each_adapter!(
    #[ignore = "cluster"]
    fencing_tokens_increase_after_cluster_failover
);
async fn fencing_tokens_increase_after_cluster_failover(adapter: Adapter) {
    let mut cluster = Cluster::with(1, &Options::new()).unwrap();
    let replica = cluster.add_replica(0, &Options::new()).unwrap();
    let last = lock_while_lagging(adapter.cluster(cluster.urls()), &replica).await;

    cluster[0].kill();
    let take_over = ["CLUSTER", "FAILOVER", "TAKEOVER"];
    replica.cmd::<()>(&take_over).unwrap();
    assert_eventually(TEST_TIMEOUT, async || {
        replica.cmd::<()>(&["DEL", "r"]).is_ok()
    })
    .await;

    let next = next_fence(adapter.cluster([replica.url()])).await;
    assert!(next > last, "expected {next} > {last}");
}

/// Acquires the lock twice, breaking replication in between, and returns the fencing token that the
/// replica missed.
async fn lock_while_lagging(node: AnyNode, replica: &Server) -> Fence {
    next_fence(node.clone()).await;
    let has_counter = async || replica.keys().unwrap() == ["redlocks:fence:{r}"];
    assert_eventually(TEST_TIMEOUT, has_counter).await;
    // A wrong password stops the replica from reconnecting to its master.
    let wrong_password = ["CONFIG", "SET", "masterauth", "wrong"];
    replica.cmd::<()>(&wrong_password).unwrap();
    let disconnect = ["CLIENT", "KILL", "TYPE", "master"];
    replica.cmd::<()>(&disconnect).unwrap();
    next_fence(node).await
}

/// Acquires and releases the lock and returns its fencing token, using a fresh client that hasn't
/// seen any earlier tokens.
async fn next_fence(node: AnyNode) -> Fence {
    let builder = Redlock::builder().node(node).node_timeout(TEST_TIMEOUT);
    let redlock = builder.ttl(10 * TEST_TIMEOUT).build().unwrap();
    let guard = redlock.lock("r").fenced().await.unwrap();
    let fence = guard.fence();
    assert!(guard.release().await.is_released());
    fence
}
