//! Fencing tokens after the promotion of a replica whose counter is out of date.

use redlock_core::{Fence, Redlock};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Cluster, Options, Sentinel, Server},
};

use crate::support::until;

each_adapter!(
    #[ignore = "slow"]
    tokens_grow_after_a_failover_by_sentinels
);
async fn tokens_grow_after_a_failover_by_sentinels(adapter: Adapter) {
    let mut deployment = Sentinel::start(1, 1).unwrap();
    let node = adapter.sentinel(&deployment);
    let last = lock_while_lagging(node, &deployment.servers()[1]).await;

    let former = deployment.master().unwrap().port();
    deployment.switch().unwrap();
    deployment.wait_for_promotion(former).unwrap();

    let next = take_turn(adapter.sentinel(&deployment)).await;
    assert!(next > last, "{next} follows {last}");
}

each_adapter!(
    #[ignore = "cluster"]
    tokens_grow_after_a_failover_in_a_cluster
);
async fn tokens_grow_after_a_failover_in_a_cluster(adapter: Adapter) {
    let mut cluster = Cluster::with(1, &Options::new()).unwrap();
    let replica = cluster.add_replica(0, &Options::new()).unwrap();
    let last = lock_while_lagging(adapter.cluster(cluster.urls()), &replica).await;

    cluster[0].kill();
    let take_over = ["CLUSTER", "FAILOVER", "TAKEOVER"];
    replica.cmd::<()>(&take_over).unwrap();
    until(TEST_TIMEOUT, async || {
        replica.cmd::<()>(&["DEL", "r"]).is_ok()
    })
    .await;

    let next = take_turn(adapter.cluster([replica.url()])).await;
    assert!(next > last, "{next} follows {last}");
}

/// Takes the lock twice. The replica receives only the first counter. Returns the second one.
async fn lock_while_lagging(node: AnyNode, replica: &Server) -> Fence {
    take_turn(node.clone()).await;
    let has_counter = async || replica.keys().unwrap() == ["redlocks:fence:{r}"];
    until(TEST_TIMEOUT, has_counter).await;
    // With a wrong password, the replica cannot connect to its master again.
    let wrong_password = ["CONFIG", "SET", "masterauth", "wrong"];
    replica.cmd::<()>(&wrong_password).unwrap();
    let disconnect = ["CLIENT", "KILL", "TYPE", "master"];
    replica.cmd::<()>(&disconnect).unwrap();
    take_turn(node).await
}

/// Uses a new client, which knows no earlier token.
async fn take_turn(node: AnyNode) -> Fence {
    let builder = Redlock::builder().node(node).node_timeout(TEST_TIMEOUT);
    let redlock = builder.ttl(10 * TEST_TIMEOUT).build().unwrap();
    let guard = redlock.lock("r").fenced().await.unwrap();
    let fence = guard.fence();
    assert!(guard.release().await.is_released());
    fence
}
