//! A node that finds its server through Sentinel, and follows the master after a failover.

#[path = "../../../redlock-redis/tests/adapters/promotion.rs"]
mod promotion;

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_redis_rs::RedisNode;
use redlock_testkit::NodeExt;
use redlocks_tests::{
    assert_in_time,
    server::{Options, Sentinel, Server},
};
use tokio::time::timeout;

use crate::common::{
    HOUR, PATIENCE, RETURN, exists, patient, resource, subscribe_with_retries, token, ttl, until,
    votes, without_long_pauses,
};

fn node(deployment: &Sentinel) -> RedisNode {
    patient(RedisNode::sentinel(Sentinel::NAME, deployment.urls()).unwrap())
}

#[test]
fn the_node_is_the_master_that_the_sentinels_name() {
    without_long_pauses(async || {
        let deployment = Sentinel::start(1, 3).unwrap();
        let node = node(&deployment);
        assert_eq!(node.label(), "sentinel:main");
        assert_sentinel_answers_in_time(&node).await;
        let (name, mine) = (resource("r"), token("mine"));
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert!(exists(deployment.master().unwrap(), "r"));
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
        assert!(node.info().server_id().is_some());
    });
}

#[tokio::test]
async fn after_a_failover_the_promoted_replica_votes() {
    let mut deployment = Sentinel::start(1, 3).unwrap();
    let node = node(&deployment);
    until(PATIENCE, || votes(&node)).await;
    let before = node.info().server_id();
    // The node sends no requests during the failover.
    let deployment = tokio::task::spawn_blocking(move || {
        deployment.fail_over().unwrap();
        deployment
    });
    let deployment = deployment.await.unwrap();
    until(RETURN, || votes(&node)).await;
    assert_ne!(node.info().server_id(), before);
    let name = resource("after");
    node.acquire(&name, &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    assert!(exists(deployment.master().unwrap(), "after"));
}

/// Sends requests during an event, and checks that the node votes within two seconds after it.
async fn votes_after(node: &RedisNode, event: impl FnOnce() + Send + 'static) {
    let happens = tokio::task::spawn_blocking(event);
    while !happens.is_finished() {
        votes(node).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    happens.await.unwrap();
    until(2 * RETURN, || votes(node)).await;
}

#[tokio::test]
async fn after_a_promotion_the_node_leaves_a_master_that_hangs() {
    let deployment = Arc::new(Sentinel::start(1, 3).unwrap());
    // A request that was sent to the hanging master ends only with its timeout.
    let node = node(&deployment).response_timeout(RETURN / 2);
    until(PATIENCE, || votes(&node)).await;
    let before = node.info().server_id();
    let hangs = Arc::clone(&deployment);
    votes_after(&node, move || {
        let master = hangs.master().unwrap();
        master.stop();
        hangs.wait_for_promotion(master.port()).unwrap();
    })
    .await;
    assert_ne!(node.info().server_id(), before);
}

#[tokio::test]
async fn the_node_leaves_a_former_master_that_still_grants_locks() {
    let deployment = Arc::new(
        tokio::task::spawn_blocking(|| Sentinel::start(1, 3).unwrap())
            .await
            .unwrap(),
    );
    let node = node(&deployment);
    until(PATIENCE, || votes(&node)).await;
    let before = node.info().server_id();
    let demotes = Arc::clone(&deployment);
    votes_after(&node, move || {
        let former = demotes.master().unwrap().port();
        demotes.switch().unwrap();
        demotes.wait_for_promotion(former).unwrap();
    })
    .await;
    // The former master stays a master for a while after the sentinels have named another.
    until(RETURN, || async {
        votes(&node).await && node.info().server_id() != before
    })
    .await;
}

#[tokio::test]
async fn after_a_short_hang_the_connection_and_the_order_are_kept() {
    let deployment = Sentinel::start(0, 1).unwrap();
    let node = node(&deployment).response_timeout(Duration::from_millis(50));
    until(PATIENCE, || votes(&node)).await;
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
    let (name, mine) = (resource("r"), token("mine"));
    master.stop();
    let late = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    let late = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    // Wait long enough for an unwanted reconnect to show up.
    tokio::time::sleep(Duration::from_millis(400)).await;
    master.cont();
    until(PATIENCE, || votes(&node)).await;
    assert!(
        !exists(master, "r"),
        "the release was carried out before its acquire"
    );
    assert!(connections().contains(&own), "the node has reconnected");
}

#[tokio::test]
async fn hung_and_dead_sentinels_cause_no_delay() {
    let mut deployment = Sentinel::start(0, 5).unwrap();
    deployment.sentinels()[0].stop();
    deployment.sentinels()[1].kill();
    for _ in 0..3 {
        let node = node(&deployment);
        until(RETURN, || votes(&node)).await;
    }
    // Now fewer than half of the sentinels answer.
    deployment.sentinels()[2].stop();
    let node = node(&deployment);
    until(RETURN, || votes(&node)).await;
}

#[test]
fn without_sentinels_the_node_is_unreachable() {
    without_long_pauses(async || {
        let mut deployment = Sentinel::start(0, 1).unwrap();
        let node = node(&deployment);
        let (name, mine) = (resource("r"), token("mine"));
        deployment.sentinels()[0].kill();
        let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
        assert_eq!(error.delivery(), Delivery::NotSent);
        assert!(
            error
                .to_string()
                .contains("none of its sentinels has answered"),
            "{error}"
        );
        deployment.sentinels()[0].restart().unwrap();
        until(RETURN, || votes(&node)).await;

        let unknown = RedisNode::sentinel("unknown", deployment.urls()).unwrap();
        let error = unknown.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        assert_in_time!(error.kind() != FailureKind::Unreachable, "{error}");
        assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
        let words =
            "sentinel:unknown rejected the request: its sentinels know no master of this name";
        assert_eq!(error.to_string(), words);
    });
}

#[test]
fn sentinels_and_master_have_separate_passwords() {
    without_long_pauses(async || {
        let (of_servers, of_sentinels) = (
            Options::new().password("secret"),
            Options::new().password("w0rd"),
        );
        let deployment = Sentinel::with(0, 1, &of_servers, &of_sentinels).unwrap();
        let urls = deployment.urls();
        let open =
            |master| patient(RedisNode::sentinel_with(Sentinel::NAME, &urls, master).unwrap());
        let node = open("redis://:secret@master/3");
        assert_sentinel_answers_in_time(&node).await;
        assert!(votes(&node).await);
        let (name, mine) = (resource("r"), token("mine"));
        let error = open("redis://:w0rd@master")
            .acquire(&name, &mine, ttl(HOUR))
            .await
            .unwrap_err();
        assert_in_time!(error.kind() != FailureKind::Unreachable, "{error}");
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");

        let keyless = [format!(
            "redis://127.0.0.1:{}",
            deployment.urls()[0].rsplit(':').next().unwrap()
        )];
        let node =
            RedisNode::sentinel_with(Sentinel::NAME, keyless, "redis://:secret@master").unwrap();
        let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
        assert!(
            error
                .to_string()
                .contains("none of its sentinels has answered"),
            "{error}"
        );
    });
}

#[tokio::test]
async fn dropping_the_node_closes_its_connections_to_sentinels() {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let node = node(&deployment);
    let sentinel = &deployment.sentinels()[0];
    let listeners = || -> usize {
        let clients: String = sentinel.cmd(&["CLIENT", "LIST"]).unwrap();
        clients
            .lines()
            .filter(|line| line.contains("cmd=subscribe"))
            .count()
    };
    until(PATIENCE, || votes(&node)).await;
    until(PATIENCE, async || listeners() == 1).await;
    drop(node);
    until(PATIENCE, async || listeners() == 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn after_a_switch_subscriptions_move_to_the_new_master() {
    let deployment = Arc::new(
        tokio::task::spawn_blocking(|| Sentinel::start(1, 3).unwrap())
            .await
            .unwrap(),
    );
    // Both nodes subscribe, but only `active` also sends requests.
    let (active, passive) = (node(&deployment), node(&deployment));
    until(PATIENCE, || votes(&active)).await;
    let name = resource("r");
    let mut all = [
        subscribe_with_retries(&active, "r").await,
        subscribe_with_retries(&passive, "r").await,
    ];
    let switching = Arc::clone(&deployment);
    let switched = tokio::task::spawn_blocking(move || {
        let former = switching.master().unwrap().port();
        switching.switch().unwrap();
        switching.wait_for_promotion(former).unwrap();
    });
    switched.await.unwrap();
    for notifications in &mut all {
        assert_eq!(timeout(PATIENCE, notifications.next()).await.unwrap(), None);
    }
    for node in [&active, &passive] {
        // A new connection for commands may end the subscriptions again.
        until(PATIENCE, || votes(node)).await;
        let mut notifications = subscribe_with_retries(node, "r").await;
        let master = deployment.master().unwrap();
        let channels: Vec<String> = master.cmd(&["PUBSUB", "CHANNELS", "redlocks:*"]).unwrap();
        assert_eq!(channels.len(), 1);
        node.notify(&name).await.unwrap();
        assert!(
            timeout(PATIENCE, notifications.next())
                .await
                .unwrap()
                .is_some()
        );
    }
}

#[tokio::test]
async fn subscriptions_to_a_healthy_former_master_end() {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let other = Server::start().unwrap();
    let node = node(&deployment);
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
    // Skip ahead to the node's next periodic query of the sentinel.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(6)).await;
    tokio::time::resume();
    assert_eq!(timeout(PATIENCE, notifications.next()).await.unwrap(), None);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    other
        .cmd::<()>(&["PUBLISH", "redlocks:released:{r}", "-"])
        .unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

#[test]
fn invalid_urls_are_reported_when_the_node_is_created() {
    let none: [&str; 0] = [];
    let error = RedisNode::sentinel("m", none).unwrap_err().to_string();
    assert_eq!(
        error,
        "the url of the node is missing: there must be at least one"
    );
    let error = RedisNode::sentinel("m", ["redis://h", "http://:secret@h"])
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("url 2 does not start with"), "{error}");
    let error = RedisNode::sentinel_with("m", ["redis://h"], "h")
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node does not start with"),
        "{error}"
    );
    let error = RedisNode::sentinel_with("m", ["redis://h"], "unix:///s")
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node is that of a socket"),
        "{error}"
    );
    let error = RedisNode::sentinel("", ["redis://h"])
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node is for a master without a name"),
        "{error}"
    );
}

#[tokio::test]
async fn more_than_half_of_the_sentinels_must_name_the_same_master() {
    let (one, other) = (
        Sentinel::start(0, 2).unwrap(),
        Sentinel::start(0, 1).unwrap(),
    );
    let urls = [other.urls(), one.urls()].concat();
    let acquire = async |urls: &[String], name: &str| {
        let node = patient(RedisNode::sentinel(Sentinel::NAME, urls).unwrap());
        node.acquire(&resource(name), &token("mine"), ttl(HOUR))
            .await
    };
    // Both checks retry, because a sentinel that answers late on a busy machine is not counted.
    until(PATIENCE, || async {
        acquire(&urls[..2], "tie")
            .await
            .is_err_and(|error| error.to_string().contains("disagree"))
    })
    .await;
    until(PATIENCE, || async {
        acquire(&urls, "r").await.is_ok() && one.master().is_ok_and(|master| exists(master, "r"))
    })
    .await;
}

/// Sends a first request, for which a sentinel must answer within 500 ms.
async fn assert_sentinel_answers_in_time(node: &impl LockNode) {
    let failure = node
        .inspect(&resource("r"))
        .await
        .err()
        .map(|error| error.kind());
    let is_late = matches!(
        failure,
        Some(FailureKind::Unreachable | FailureKind::TimedOut)
    );
    assert_in_time!(!is_late, "{failure:?}");
}
