//! Verifies the `redis` crate's adapter against a real Redis Cluster, including command routing and
//! recovery from the loss of a master.

use std::{collections::HashSet, time::Duration};

use futures::StreamExt;
use redis::cluster::ClusterClient;
use redlock_core::{Capability, Delivery, FailureKind, KeyState, LockNode, RestartPolicy, Vote};
use redlock_testkit::NodeExt;
use redlocks::{adapter::Durability, redis_rs::RedisNode};
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, cluster_url, with_test_timeouts},
    server::{Cluster, Monitor, Server},
};
use tokio::time::timeout;

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually,
    cluster::{disconnect_clients, grants_lock_on, name_on, partial_coverage_cluster},
    exists, resource, token, ttl,
};

fn node(cluster: &Cluster) -> RedisNode {
    with_test_timeouts(RedisNode::open(cluster_url(cluster.urls())).unwrap())
}

#[tokio::test]
#[ignore = "cluster"]
async fn borrowed_connection_rejects_quarantine_and_durability() {
    let cluster = Cluster::start().unwrap();
    let client = ClusterClient::builder(cluster.urls()).connection_timeout(TEST_TIMEOUT);
    let connection = client
        .build()
        .unwrap()
        .get_async_connection()
        .await
        .unwrap();
    let node = RedisNode::borrow_unchecked(connection).unwrap();
    for error in [
        node.clone()
            .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
            .unwrap_err(),
        node.durable(Durability::replicated(1, TEST_TIMEOUT))
            .unwrap_err(),
    ] {
        assert!(
            error.to_string().contains("use independent servers"),
            "{error}"
        );
    }
}

#[tokio::test]
#[ignore = "cluster"]
async fn resources_on_all_masters_can_be_locked() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    assert_eq!(
        node.label(),
        format!("cluster:127.0.0.1:{}", cluster[0].port())
    );
    let mine = token("mine");
    let theirs = token("theirs");
    let mut masters = HashSet::new();
    node.check().await.unwrap();
    for server in cluster.iter() {
        server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    }
    let start_monitor = |server| Monitor::start(server).unwrap();
    let monitors: Vec<_> = cluster.iter().map(start_monitor).collect();
    for n in 0..200 {
        let name = format!("resource-{n}");
        masters.insert(cluster.owner(cluster.slot(&name).unwrap()).unwrap());
        let name = resource(&name);
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        for refused in [
            node.acquire(&name, &theirs, ttl(HOUR)).await.unwrap(),
            node.extend(&name, &theirs, ttl(HOUR)).await.unwrap(),
            node.release(&name, &theirs).await.unwrap(),
        ] {
            assert!(matches!(refused, Vote::Refused(_)), "{refused:?}");
        }
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert!(matches!(
            node.inspect(&name).await.unwrap(),
            KeyState::Held { .. }
        ));
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    }
    assert_eq!(masters.len(), 3);
    // The scripts were preloaded on every master, so none had to fall back to `EVAL`.
    for (server, monitor) in cluster.iter().zip(monitors) {
        assert!(server.calls("evalsha").unwrap() > 0);
        let mut fallbacks = monitor.finish(server).unwrap();
        fallbacks.retain(|line| line.contains(r#""EVAL""#));
        assert_eq!(fallbacks, [""; 0]);
    }
    assert!(node.info().server_id().is_some());
}

#[tokio::test]
#[ignore = "cluster"]
async fn dead_master_affects_only_its_own_resources() {
    let mut cluster = partial_coverage_cluster();
    let node = node(&cluster);
    let lost = name_on(&cluster, 0);
    let kept = name_on(&cluster, 1);
    assert!(grants_lock_on(&node, &lost).await && grants_lock_on(&node, &kept).await);
    cluster[0].kill();
    let name = resource(&lost);
    let mine = token("mine");
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    for _ in 0..50 {
        assert!(!grants_lock_on(&node, &lost).await);
    }
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock_on(&node, &kept)).await;
    cluster[0].restart().unwrap();
    // The server takes two seconds to rejoin the cluster.
    cluster.wait_until_ok().unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock_on(&node, &lost)).await;
}

/// A cluster client may resend a release that has already succeeded, so a refusal doesn't prove
/// that the lock was lost.
#[test]
fn cluster_does_not_promise_at_most_once_delivery() {
    let info = |url| RedisNode::open(url).unwrap().info();
    assert!(info("redis://h").supports(Capability::AtMostOnce));
    assert!(!info("redis-cluster://h").supports(Capability::AtMostOnce));
}

/// A redirection to a dead master is reported as `Delivery::Unknown`. When a master dies, the
/// `redis` crate retries on other members and returns their redirection, whether or not the master
/// executed the command first.
#[tokio::test]
#[ignore = "cluster"]
async fn redirection_to_dead_master_is_not_reported_as_unsent() {
    let mut cluster = partial_coverage_cluster();
    let node = node(&cluster);
    let name = resource(&name_on(&cluster, 0));
    node.check().await.unwrap();
    cluster[0].kill();
    assert_eventually(TEST_TIMEOUT, async || {
        let vote = node.acquire(&name, &token("mine"), ttl(HOUR)).await;
        let error = vote.unwrap_err();
        assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
        error.kind() == FailureKind::Resharding
    })
    .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn rejected_resend_reports_server_error_with_unknown_delivery() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    let name = resource(&name_on(&cluster, 0));
    node.check().await.unwrap();
    cluster[0]
        .cmd::<()>(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    // The `redis` crate retries on random members, so it occasionally gets through without our
    // resend. Repeat until it doesn't.
    assert_eventually(TEST_TIMEOUT, async || {
        disconnect_clients(&cluster);
        let vote = node.acquire(&name, &token("mine"), ttl(HOUR)).await;
        let error = vote.unwrap_err();
        assert!(error.to_string().contains("OOM"), "{error}");
        assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
        error.delivery() == Delivery::Unknown
    })
    .await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn error_reply_to_resend_does_not_disable_resending() {
    let cluster = Cluster::start().unwrap();
    let node = node(&cluster);
    let list = name_on(&cluster, 0);
    cluster[0].cmd::<()>(&["RPUSH", &list, "item"]).unwrap();
    node.check().await.unwrap();
    disconnect_clients(&cluster);
    node.inspect(&resource(&list)).await.unwrap_err();
    disconnect_clients(&cluster);
    assert!(grants_lock_on(&node, "r").await);
}

#[tokio::test]
#[ignore = "cluster"]
async fn cancelled_acquire_is_not_resent_after_its_release() {
    let cluster = partial_coverage_cluster();
    let node = node(&cluster);
    let name = resource(&name_on(&cluster, 0));
    let mine = token("mine");
    node.check().await.unwrap();
    disconnect_clients(&cluster);
    // The resend waits for every master to reconnect, so pausing them holds it back.
    cluster.iter().for_each(Server::suspend);
    let acquire = node.acquire(&name, &mine, ttl(HOUR));
    let vote = timeout(Duration::from_millis(300), acquire).await;
    assert!(vote.is_err(), "{vote:?}");

    let resume = async { cluster.iter().for_each(Server::resume) };
    let (released, ()) = tokio::join!(node.release(&name, &mine), resume);
    released.unwrap();
    // A pending resend would arrive during these round trips to the masters.
    for index in 0..cluster.len() {
        let other = resource(&name_on(&cluster, index));
        node.inspect(&other).await.unwrap();
    }
    assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
}

#[tokio::test]
#[ignore = "cluster"]
async fn unresponsive_master_affects_only_its_own_resources() {
    let cluster = partial_coverage_cluster();
    let node = node(&cluster).response_timeout(Duration::from_millis(100));
    let lost = name_on(&cluster, 0);
    let kept = name_on(&cluster, 1);
    for name in [&lost, &kept] {
        assert_eventually(TEST_TIMEOUT, || grants_lock_on(&node, name)).await;
    }
    let before = cluster[0].calls("set").unwrap();
    cluster[0].suspend();
    let name = resource(&lost);
    let mine = token("mine");
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown);
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock_on(&node, &kept)).await;
    cluster[0].resume();
    assert_eventually(TEST_TIMEOUT, async || node.inspect(&name).await.is_ok()).await;
    assert!(
        !exists(&cluster[0], &lost),
        "the release was executed before its acquire"
    );
    assert_eq!(
        cluster[0].calls("set").unwrap(),
        before + 1,
        "a command was sent twice"
    );
}

#[tokio::test]
#[ignore = "cluster"]
async fn one_reachable_seed_is_enough_to_discover_cluster() {
    let mut cluster = partial_coverage_cluster();
    let kept = name_on(&cluster, 1);
    // Without this, the last master would stop serving ten seconds after losing its peers.
    cluster[1]
        .cmd::<()>(&["CONFIG", "SET", "cluster-node-timeout", "600000"])
        .unwrap();
    cluster[0].kill();
    let node = node(&cluster);
    assert_eventually(TEST_TIMEOUT, || grants_lock_on(&node, &kept)).await;
    cluster[2].suspend();
    let node = RedisNode::open(cluster_url(cluster.urls())).unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock_on(&node, &kept)).await;
}

#[tokio::test]
#[ignore = "cluster"]
async fn resubscribe_succeeds_after_subscription_server_crashes() {
    let mut cluster = partial_coverage_cluster();
    let node = node(&cluster);
    let name = resource(&name_on(&cluster, 2));
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    let has_subscriber = |index: usize| {
        let clients: String = cluster[index]
            .cmd(&["CLIENT", "LIST", "TYPE", "pubsub"])
            .unwrap();
        !clients.is_empty()
    };
    let index = (0..3).find(|index| has_subscriber(*index)).unwrap();
    // Subscribing sets a flag in the lock's slot, so pick a lock whose master stays up.
    let name = resource(&name_on(&cluster, (index + 1) % 3));
    cluster[index].kill();
    assert_eq!(
        timeout(TEST_TIMEOUT, notifications.next()).await.unwrap(),
        None
    );
    assert_eventually(RECOVERY_TIMEOUT, || async {
        node.subscribe_to(&name, None).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn server_without_cluster_support_is_rejected() {
    let server = Server::start().unwrap();
    let node = with_test_timeouts(RedisNode::open(cluster_url([server.url()])).unwrap());
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error.to_string().contains("cluster support disabled"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "cluster"]
async fn cluster_client_locks_on_every_master() {
    let cluster = Cluster::start().unwrap();
    let client = ClusterClient::new(cluster.urls()).unwrap();
    let node = with_test_timeouts(RedisNode::new(client).unwrap());
    for index in 0..cluster.len() {
        assert!(grants_lock_on(&node, &name_on(&cluster, index)).await);
    }
    let listener = redis::Client::open(cluster[0].url()).unwrap();
    let node = node.subscribe_with(listener).unwrap();
    let name = resource("r");
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    timeout(TEST_TIMEOUT, notifications.next())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn cluster_client_auth_error_does_not_leak_password() {
    let server = Server::start().unwrap();
    let url = format!("redis://:hunter2@127.0.0.1:{}", server.port());
    let node = with_test_timeouts(RedisNode::new(ClusterClient::new([url]).unwrap()).unwrap());
    let error = node.check().await.unwrap_err();
    let output = format!("{error} {error:?} {node:?}");
    assert!(
        output.contains("credentials") && !output.contains("hunter2"),
        "{output}"
    );
}
