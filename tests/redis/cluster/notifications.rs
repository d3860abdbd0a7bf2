//! Verifies release notifications against a real Redis Cluster, where a release only publishes if
//! the lock has waiters.
//!
//! Every kind of waiter subscribes either with or without a ticket ID, so those are the two cases
//! to cover.

use futures::{StreamExt, stream::BoxStream};
use redlock_core::{LockNode, Notification, Redlock};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter, FLUSH_TIMEOUT,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::Cluster,
};
use tokio::time::timeout;

use crate::support::{HOUR, resource, token, ttl};

/// Returns the number of pub/sub messages sent over the cluster bus.
fn published_messages(cluster: &Cluster) -> u64 {
    let infos = cluster
        .iter()
        .map(|server| server.cmd::<String>(&["CLUSTER", "INFO"]).unwrap());
    let infos: String = infos.collect();
    let counts = infos
        .lines()
        .filter_map(|line| line.strip_prefix("cluster_stats_messages_publish_sent:"));
    counts.map(|count| count.parse::<u64>().unwrap()).sum()
}

async fn acquire(node: &AnyNode) {
    node.acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap();
}

async fn assert_release_notifies(
    cluster: &Cluster,
    node: &AnyNode,
    stream: &mut BoxStream<'_, Notification>,
) {
    let before = published_messages(cluster);
    let operation = redlock_core::Operation::Release { notify: true };
    node.call(&redlock_core::Request::new(
        resource("r"),
        token("mine"),
        operation,
    ))
    .await
    .unwrap();
    assert_eq!(published_messages(cluster), before + 2);
    timeout(TEST_TIMEOUT, stream.next()).await.unwrap().unwrap();
}

each_adapter!(
    #[ignore = "cluster"]
    uncontended_locks_publish_nothing_on_cluster_bus
);
async fn uncontended_locks_publish_nothing_on_cluster_bus(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let redlock = Redlock::builder()
        .node(adapter.cluster(cluster.urls()))
        .build()
        .unwrap();
    for guard in [
        redlock.lock("plain").await.unwrap(),
        redlock.lock("odd}name").fenced().await.unwrap().into(),
        redlock.lock_all(["{a}1", "{a}2"]).await.unwrap(),
        redlock.semaphore("s", 3).acquire().await.unwrap(),
        redlock.rw_lock("read").read().await.unwrap(),
        redlock.rw_lock("write").write().await.unwrap(),
    ] {
        assert!(guard.release().await.is_released());
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(published_messages(&cluster), 0);
}

each_adapter!(
    #[ignore = "cluster"]
    subscribers_are_notified_before_during_and_after_resharding
);
async fn subscribers_are_notified_before_during_and_after_resharding(adapter: Adapter) {
    for ticket_id in [None, Some(7)] {
        let cluster = Cluster::start().unwrap();
        let node = adapter.cluster(cluster.urls());
        let slot = cluster.slot("r").unwrap();
        let target = (cluster.owner(slot).unwrap() + 1) % 3;
        let mut stream = node.subscribe_to(&resource("r"), ticket_id).await.unwrap();
        acquire(&node).await;
        assert_release_notifies(&cluster, &node, &mut stream).await;

        acquire(&node).await;
        cluster.begin_move(slot, target).unwrap();
        assert_release_notifies(&cluster, &node, &mut stream).await;
        // This puts the key on the new master while the subscriber flag is still on the old one.
        acquire(&node).await;
        assert_release_notifies(&cluster, &node, &mut stream).await;

        cluster.finish_move(slot, target).unwrap();
        acquire(&node).await;
        assert_release_notifies(&cluster, &node, &mut stream).await;
    }
}

each_adapter!(
    #[ignore = "cluster"]
    notifications_work_when_acl_denies_subscriber_flags
);
async fn notifications_work_when_acl_denies_subscriber_flags(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    for server in cluster.iter() {
        server
            .cmd::<()>(&[
                "ACL", "SETUSER", "app", "on", ">secret", "~r", "&*", "+@all",
            ])
            .unwrap();
    }
    let restricted = adapter.cluster([cluster[0].url().replace("://", "://app:secret@")]);
    let mut stream = restricted.subscribe_to(&resource("r"), None).await.unwrap();
    acquire(&restricted).await;
    assert_release_notifies(&cluster, &restricted, &mut stream).await;
}

each_adapter!(
    #[ignore = "cluster"]
    semaphore_finds_free_permits_during_slot_migration
);
async fn semaphore_finds_free_permits_during_slot_migration(adapter: Adapter) {
    let cluster = Cluster::start().unwrap();
    let redlock = Redlock::builder()
        .node(adapter.cluster(cluster.urls()))
        .build()
        .unwrap();
    // The second name's permits hash to different slots.
    for name in ["s", "{}"] {
        let semaphore = redlock.semaphore(name, 3);
        let permits = semaphore.acquire_many(2).await.unwrap();
        let slot = cluster.slot(permits[0].resource().as_str()).unwrap();
        cluster
            .begin_move(slot, (cluster.owner(slot).unwrap() + 1) % 3)
            .unwrap();
        let _last = semaphore.try_acquire().await.unwrap().unwrap();
        assert!(semaphore.try_acquire().await.unwrap().is_none());
    }
}
