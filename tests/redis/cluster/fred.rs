//! Verifies the `fred` adapter against a real Redis Cluster. Unlike the `redis` crate, `fred` needs
//! every master to be reachable.

use fred::types::{
    Builder,
    config::{Config, ServerConfig},
};
use futures::StreamExt;
use redlock_core::{LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, cluster_url, with_test_timeouts},
    server::Cluster,
};
use tokio::time::timeout;

use crate::support::{HOUR, assert_eventually, exists, grants_lock, resource, token, ttl};

#[tokio::test]
#[ignore = "cluster"]
async fn cluster_acts_as_one_node_and_needs_every_master() {
    let mut servers = Cluster::start().unwrap();
    let node = with_test_timeouts(FredNode::open(cluster_url([servers[0].url()])).unwrap());
    assert_eq!(
        node.label(),
        format!("cluster:127.0.0.1:{}", servers[0].port())
    );
    let mine = token("mine");
    for number in 0..50 {
        let name = resource(&format!("r{number}"));
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    }
    for server in servers.iter() {
        assert!(
            server.calls("set").unwrap() > 0,
            "a master received no requests"
        );
        assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
    }
    assert_eq!(
        servers
            .iter()
            .map(|server| server.calls("set").unwrap())
            .sum::<u64>(),
        100
    );
    assert!(node.info().server_id().is_some());

    // The node follows a migrated slot.
    let name = resource("moved");
    let slot = servers.slot("moved").unwrap();
    let target = (servers.owner(slot).unwrap() + 1) % 3;
    servers.move_slot(slot, target).unwrap();
    assert_eventually(TEST_TIMEOUT, || async {
        node.acquire(&name, &mine, ttl(HOUR)).await.is_ok()
    })
    .await;
    assert!(exists(&servers[target], "moved"));
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

    // The cluster only votes while every master is responsive.
    drop(node);
    // Keep the short default timeouts so that the node gives up on the paused master quickly.
    let node = FredNode::open(cluster_url([servers[0].url()])).unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_on_all_masters(&node)).await;
    servers[2].suspend();
    assert!(!grants_on_all_masters(&node).await);
    servers[2].resume();
    assert_eventually(TEST_TIMEOUT, || grants_on_all_masters(&node)).await;
    servers[2].kill();
    assert_eventually(TEST_TIMEOUT, || async { !grants_lock(&node).await }).await;
    drop(node);
    for server in &servers[..2] {
        assert_eventually(TEST_TIMEOUT, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "cluster"]
async fn release_notifications_arrive_from_every_master() {
    let mut servers = Cluster::start().unwrap();
    let server = ServerConfig::new_clustered(vec![("127.0.0.1", servers[0].port())]);
    let nodes = [
        FredNode::open(cluster_url([servers[0].url()])).unwrap(),
        FredNode::open(format!(
            "{}&protocol=resp3",
            cluster_url([servers[1].url()])
        ))
        .unwrap(),
        FredNode::new(Config {
            server,
            ..Config::default()
        })
        .unwrap(),
    ]
    .map(with_test_timeouts);
    let mine = token("mine");
    for (receiver, sender) in [(0, 1), (1, 2), (2, 0), (2, 2)] {
        let (receiver, sender): (&FredNode, &FredNode) = (&nodes[receiver], &nodes[sender]);
        for number in 0..20 {
            let name = resource(&format!("r{number}"));
            let mut notifications = receiver.subscribe_to(&name, None).await.unwrap();
            assert_eq!(
                sender.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                Vote::granted()
            );
            let reply = sender.release_and_notify(&name, &mine).await;
            assert_eq!(reply.unwrap(), Vote::granted());
            let notification = timeout(TEST_TIMEOUT, notifications.next())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(notification.next, None);
        }
    }
    for server in servers.iter() {
        assert!(
            server.calls("evalsha").unwrap() > 0,
            "a master received no requests"
        );
    }
    // Losing any server closes the subscription.
    let mut notifications = nodes[0].subscribe_to(&resource("r"), None).await.unwrap();
    servers[2].kill();
    assert_eq!(
        timeout(TEST_TIMEOUT, notifications.next()).await.unwrap(),
        None
    );
}

#[tokio::test]
#[ignore = "cluster"]
async fn cluster_client_locks_and_lists_on_every_master() {
    let servers = Cluster::start().unwrap();
    let server = ServerConfig::new_clustered(vec![("127.0.0.1", servers[0].port())]);
    let config = Config {
        server,
        ..Config::default()
    };
    let client = Builder::from_config(config).build().unwrap();
    let node = with_test_timeouts(FredNode::new(client).unwrap());
    let mine = token("mine");
    let names: Vec<_> = (10..40)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    for name in &names {
        assert_eq!(
            node.acquire(name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
    }
    assert!(
        servers
            .iter()
            .all(|server| server.calls("set").unwrap() > 0)
    );

    let mut page = node.list("r", None).await.unwrap();
    let mut locks = page.locks;
    while let Some(cursor) = page.next {
        page = node.list("r", Some(&cursor)).await.unwrap();
        locks.extend(page.locks);
    }
    let mut listed: Vec<_> = locks.into_iter().map(|lock| lock.resource).collect();
    listed.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    assert_eq!(listed, names);
    for name in &names {
        assert_eq!(node.release(name, &mine).await.unwrap(), Vote::granted());
    }
}

async fn grants_on_all_masters(node: &FredNode) -> bool {
    // The resource names are random, so try enough of them to hit every master.
    for _ in 0..60 {
        if !grants_lock(node).await {
            return false;
        }
    }
    true
}
