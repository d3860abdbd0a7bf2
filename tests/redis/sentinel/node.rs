//! Verifies master discovery and failover against a real Sentinel deployment with each client
//! library.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::StreamExt;
use redlock_core::{FailureKind, LockNode, RestartPolicy, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::{Sentinel, Server},
};
use tokio::{task::spawn_blocking, time::timeout};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, exists, grants_lock, resource,
    subscribe_with_retries, token, ttl,
};

each_adapter!(promoted_replica_votes_after_failover);
async fn promoted_replica_votes_after_failover(adapter: Adapter) {
    let mut deployment = Sentinel::start(1, 3).unwrap();
    let node = adapter.sentinel(&deployment);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let before = node.info().server_id();
    assert!(before.is_some());
    // The node sends no requests during the failover.
    let deployment = spawn_blocking(move || {
        deployment.fail_over().unwrap();
        deployment
    });
    let deployment = deployment.await.unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert_ne!(node.info().server_id(), before);
    let name = resource("after");
    node.acquire(&name, &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    assert!(exists(deployment.master().unwrap(), "after"));
}

/// Sends requests while `event` runs, then asserts that the node recovers and grants locks.
async fn assert_recovers_after(node: &AnyNode, event: impl FnOnce() + Send + 'static) {
    let task = spawn_blocking(event);
    while !task.is_finished() {
        grants_lock(node).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    task.await.unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(node)).await;
}

each_adapter!(node_follows_failover_from_unresponsive_master);
async fn node_follows_failover_from_unresponsive_master(adapter: Adapter) {
    let deployment = Arc::new(Sentinel::start(1, 3).unwrap());
    // Requests sent to the paused master have to time out, so keep the timeout short.
    let node = adapter
        .sentinel(&deployment)
        .response_timeout(Duration::from_millis(500));
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let before = node.info().server_id();
    let shared = Arc::clone(&deployment);
    assert_recovers_after(&node, move || {
        let master = shared.master().unwrap();
        master.suspend();
        shared.wait_for_promotion(master.port()).unwrap();
    })
    .await;
    assert_ne!(node.info().server_id(), before);
}

each_adapter!(node_follows_failover_while_former_master_still_grants_locks);
async fn node_follows_failover_while_former_master_still_grants_locks(adapter: Adapter) {
    let deployment = Arc::new(
        spawn_blocking(|| Sentinel::start(1, 3).unwrap())
            .await
            .unwrap(),
    );
    let node = adapter.sentinel(&deployment);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let before = node.info().server_id();
    let shared = Arc::clone(&deployment);
    assert_recovers_after(&node, move || {
        let former = shared.master().unwrap().port();
        shared.planned_failover().unwrap();
        shared.wait_for_promotion(former).unwrap();
    })
    .await;
    // The node must react to the sentinels' announcement. The deadline is short because after about
    // ten seconds, polling or the former master's demotion would make it switch anyway.
    assert_eventually(Duration::from_secs(5), || async {
        grants_lock(&node).await && node.info().server_id() != before
    })
    .await;
}

each_adapter!(brief_master_pause_preserves_connection_and_command_order);
async fn brief_master_pause_preserves_connection_and_command_order(adapter: Adapter) {
    let deployment = Sentinel::start(0, 1).unwrap();
    let node = adapter
        .sentinel(&deployment)
        .response_timeout(Duration::from_millis(50));
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    let master = deployment.master().unwrap();
    let connections = || -> Vec<u64> {
        let clients: String = master.cmd(&["CLIENT", "LIST", "TYPE", "normal"]).unwrap();
        let others = clients.lines().filter(|line| !line.contains("cmd=client"));
        others
            .map(|line| line[3..].split(' ').next().unwrap().parse().unwrap())
            .collect()
    };
    // The node's connection is the newest one, because the sentinels connected earlier.
    let own = connections().into_iter().max().unwrap();
    let name = resource("r");
    let mine = token("mine");
    master.suspend();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    // Wait long enough for an unwanted reconnect to show up.
    tokio::time::sleep(Duration::from_millis(400)).await;
    master.resume();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    assert!(
        !exists(master, "r"),
        "the release was executed before its acquire"
    );
    assert!(connections().contains(&own), "unexpected reconnect");
}

each_adapter!(master_discovery_tolerates_unresponsive_and_dead_sentinels);
/// The node finds the master even when some sentinels are paused or dead. `SentinelConnector`'s
/// unit tests check the lookup's duration in virtual time.
async fn master_discovery_tolerates_unresponsive_and_dead_sentinels(adapter: Adapter) {
    let mut deployment = Sentinel::start(0, 5).unwrap();
    deployment.sentinels()[0].suspend();
    deployment.sentinels()[1].kill();
    for _ in 0..3 {
        let node = adapter.sentinel(&deployment);
        assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    }
    // With only a minority of sentinels responding, the lookup waits two seconds for the rest.
    deployment.sentinels()[2].suspend();
    let node = adapter.sentinel(&deployment);
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
}

each_adapter!(dropping_node_closes_sentinel_connections);
async fn dropping_node_closes_sentinel_connections(adapter: Adapter) {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let node = adapter.sentinel(&deployment);
    let sentinel = &deployment.sentinels()[0];
    let clients = || -> String { sentinel.cmd(&["CLIENT", "LIST"]).unwrap() };
    let count = |field| clients().matches(field).count();
    let connections = || [count("cmd=sentinel"), count(" sub=2 ")];
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    assert_eventually(TEST_TIMEOUT, async || connections() == [1, 1]).await;
    drop(node);
    assert_eventually(TEST_TIMEOUT, async || connections() == [0, 0]).await;
}

each_adapter!(waiters_open_no_extra_sentinel_connections);
async fn waiters_open_no_extra_sentinel_connections(adapter: Adapter) {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let node = adapter.sentinel(&deployment);
    let sentinel = &deployment.sentinels()[0];
    // Count every connection the sentinel has accepted, except for the test's own.
    let mut own = 0;
    let mut opened = || {
        own += 1;
        sentinel.cmd::<u64>(&["CLIENT", "ID"]).unwrap() - own
    };
    let before = opened();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    for _ in 0..3 {
        drop(subscribe_with_retries(&node, "r").await);
        // Give the node time to close its idle pub/sub connection to the master.
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
    let opened = opened() - before;
    assert!(opened <= 2, "expected at most 2 connections, got {opened}");
}

each_adapter!(node_reconnects_on_new_runtime);
async fn node_reconnects_on_new_runtime(adapter: Adapter) {
    let deployment = Sentinel::start(0, 1).unwrap();
    let node = adapter.sentinel(&deployment);
    for _ in 0..2 {
        let node = node.clone();
        let checked = spawn_blocking(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(node.check())
        });
        checked.await.unwrap().unwrap();
    }
}

each_adapter!(
    #[ignore = "slow"]
    subscriptions_move_to_new_master_after_manual_failover
);
async fn subscriptions_move_to_new_master_after_manual_failover(adapter: Adapter) {
    let deployment = Arc::new(
        spawn_blocking(|| Sentinel::start(1, 3).unwrap())
            .await
            .unwrap(),
    );
    // Both nodes subscribe, but only `active` also sends requests.
    let active = adapter.sentinel(&deployment);
    let passive = adapter.sentinel(&deployment);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&active)).await;
    let name = resource("r");
    let mut all = [
        subscribe_with_retries(&active, "r").await,
        subscribe_with_retries(&passive, "r").await,
    ];
    let switching = Arc::clone(&deployment);
    let switched = spawn_blocking(move || {
        let former = switching.master().unwrap().port();
        switching.planned_failover().unwrap();
        switching.wait_for_promotion(former).unwrap();
    });
    switched.await.unwrap();
    for notifications in &mut all {
        assert_eq!(
            timeout(TEST_TIMEOUT, notifications.next()).await.unwrap(),
            None
        );
    }
    for node in [&active, &passive] {
        // Reconnect for commands first, since doing so may close the subscriptions again.
        assert_eventually(TEST_TIMEOUT, || grants_lock(node)).await;
        let mut notifications = subscribe_with_retries(node, "r").await;
        let master = deployment.master().unwrap();
        let channels: Vec<String> = master.cmd(&["PUBSUB", "CHANNELS", "redlocks:*"]).unwrap();
        assert_eq!(channels.len(), 1);
        node.notify(&name).await.unwrap();
        assert!(
            timeout(TEST_TIMEOUT, notifications.next())
                .await
                .unwrap()
                .is_some()
        );
    }
}

each_adapter!(subscriptions_to_healthy_former_master_are_closed);
async fn subscriptions_to_healthy_former_master_are_closed(adapter: Adapter) {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let other = Server::start().unwrap();
    let node = adapter.sentinel(&deployment);
    let port = other.port().to_string();
    let mut notifications = subscribe_with_retries(&node, "r").await;
    let sentinel = &deployment.sentinels()[0];
    // The sentinel does not publish this change.
    sentinel
        .cmd::<()>(&["SENTINEL", "REMOVE", Sentinel::NAME])
        .unwrap();
    let monitor = [
        "SENTINEL",
        "MONITOR",
        Sentinel::NAME,
        "127.0.0.1",
        &port,
        "1",
    ];
    sentinel.cmd::<()>(&monitor).unwrap();
    // Skip ahead to the next time the node polls the sentinel.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(6)).await;
    tokio::time::resume();
    assert_eq!(
        timeout(TEST_TIMEOUT, notifications.next()).await.unwrap(),
        None
    );
    // Try to acquire before resubscribing, as a waiter would.
    assert_eventually(TEST_TIMEOUT, async || {
        grants_lock(&node).await && other.calls("set").unwrap() > 0
    })
    .await;
    let mut notifications = subscribe_with_retries(&node, "r").await;
    other
        .cmd::<()>(&["PUBLISH", "redlocks:released:{r}", "-"])
        .unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

async fn start(adapter: Adapter) -> (Arc<Sentinel>, AnyNode) {
    let deployment = spawn_blocking(|| Sentinel::start(1, 3).unwrap())
        .await
        .unwrap();
    let node = adapter.sentinel(&deployment);
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    (Arc::new(deployment), node)
}

each_adapter!(
    #[ignore = "slow"]
    subscriptions_close_on_failover_and_resume_on_new_master
);
async fn subscriptions_close_on_failover_and_resume_on_new_master(adapter: Adapter) {
    let (deployment, node) = start(adapter).await;
    let name = resource("r");
    let mine = token("mine");
    let mut notifications = subscribe_with_retries(&node, "r").await;
    let shared = Arc::clone(&deployment);
    let task = spawn_blocking(move || {
        let master = shared.master().unwrap();
        master.suspend();
        shared.wait_for_promotion(master.port()).unwrap();
    });
    assert_eq!(
        timeout(TEST_TIMEOUT, notifications.next()).await.unwrap(),
        None
    );
    task.await.unwrap();
    assert_eventually(TEST_TIMEOUT, || async {
        let Ok(mut notifications) = node.subscribe_to(&name, None).await else {
            return false;
        };
        let Ok(Vote::Granted { .. }) = node.acquire(&name, &mine, ttl(HOUR)).await else {
            return false;
        };
        node.release_and_notify(&name, &mine).await.is_ok()
            && timeout(TEST_TIMEOUT, notifications.next())
                .await
                .unwrap()
                .is_some()
    })
    .await;
}

each_adapter!(
    #[ignore = "slow"]
    quarantine_after_failover_waits_for_lost_locks_to_expire
);
/// A quarantine protects locks that were lost in a failover. The promoted replica is missing two
/// locks. Without a quarantine, another client acquires the first lock immediately. With a
/// quarantine, the second lock is only granted after its TTL.
async fn quarantine_after_failover_waits_for_lost_locks_to_expire(adapter: Adapter) {
    let deployment = spawn_blocking(|| Sentinel::start(1, 3).unwrap())
        .await
        .unwrap();
    let max_ttl = ttl(5_000);
    let policy = RestartPolicy::Quarantine { max_ttl };
    let trusting = adapter
        .sentinel(&deployment)
        .restart_policy(RestartPolicy::Trust)
        .unwrap();
    let quarantining = adapter
        .sentinel(&deployment)
        .restart_policy(policy)
        .unwrap();
    assert_eventually(TEST_TIMEOUT, async || quarantining.check().await.is_ok()).await;

    let [given, kept] = ["given", "kept"].map(resource);
    let mine = token("mine");
    let theirs = token("theirs");
    let acquired_at = Instant::now();
    // The first lock outlasts the test, so it can't become free by expiring.
    let hour = ttl(3_600_000);
    for (node, name, ttl) in [(&trusting, &given, hour), (&quarantining, &kept, max_ttl)] {
        assert_eventually(TEST_TIMEOUT, async || {
            node.acquire(name, &mine, ttl).await.is_ok()
        })
        .await;
    }
    let deployment = spawn_blocking(move || {
        let mut deployment = deployment;
        delete_on_replica(&deployment.servers()[1], &["given", "kept"]);
        deployment.fail_over().unwrap();
        deployment
    });
    let mut deployment = deployment.await.unwrap();
    assert!(deployment.servers()[1].port() == deployment.master().unwrap().port());

    let granted = async || match trusting.acquire(&given, &theirs, max_ttl).await {
        Ok(vote) => vote == Vote::granted(),
        Err(error) => {
            assert_ne!(error.kind(), FailureKind::Quarantined);
            false
        }
    };
    assert_eventually(TEST_TIMEOUT, granted).await;
    let mut quarantined = 0;
    loop {
        match quarantining.acquire(&kept, &theirs, max_ttl).await {
            Ok(vote) => {
                assert_eq!(vote, Vote::granted());
                break;
            }
            Err(error) if error.kind() == FailureKind::Quarantined => {
                quarantined += 1;
            }
            // The node has not found the new master yet.
            Err(_) => {}
        }
        assert!(
            acquired_at.elapsed() < 2 * TEST_TIMEOUT,
            "the node never granted the lock"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let elapsed = acquired_at.elapsed();
    assert!(elapsed >= max_ttl.get(), "granted again after {elapsed:?}");
    assert!(quarantined > 0, "the server was never quarantined");
}

/// Deletes keys from a replica to simulate writes that were never replicated.
fn delete_on_replica(replica: &Server, keys: &[&str]) {
    replica
        .cmd::<()>(&["CONFIG", "SET", "replica-read-only", "no"])
        .unwrap();
    for key in keys {
        let since = Instant::now();
        while !exists(replica, key) {
            assert!(since.elapsed() < TEST_TIMEOUT, "{key} was not replicated");
            std::thread::sleep(Duration::from_millis(5));
        }
        replica.cmd::<u64>(&["DEL", key]).unwrap();
    }
}
