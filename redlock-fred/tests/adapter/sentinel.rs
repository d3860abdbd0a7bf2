//! Failovers by sentinels.

#[path = "../../../redlock-redis/tests/adapters/promotion.rs"]
mod promotion;

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use redlock_core::{FailureKind, LockNode, Vote};
use redlock_fred::FredNode;
use redlock_testkit::NodeExt;
use redlocks_tests::server::Sentinel;
use tokio::{task::spawn_blocking, time::timeout};

use crate::common::{
    HOUR, PATIENCE, RETURN, exists, resource, subscribe_with_retries, token, ttl, until, votes,
};

fn node(deployment: &Sentinel) -> FredNode {
    FredNode::sentinel(Sentinel::NAME, deployment.urls()).unwrap()
}

async fn start() -> (Arc<Sentinel>, FredNode) {
    let deployment = spawn_blocking(|| Sentinel::start(1, 3).unwrap())
        .await
        .unwrap();
    let node = node(&deployment);
    until(PATIENCE, || votes(&node)).await;
    (Arc::new(deployment), node)
}

#[tokio::test]
async fn after_a_promotion_the_node_leaves_a_master_that_hangs() {
    let (deployment, node) = start().await;
    let before = node.info().server_id();
    let hangs = Arc::clone(&deployment);
    let happens = spawn_blocking(move || {
        let master = hangs.master().unwrap();
        master.stop();
        hangs.wait_for_promotion(master.port()).unwrap();
    });
    while !happens.is_finished() {
        votes(&node).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    happens.await.unwrap();
    until(2 * RETURN, || votes(&node)).await;
    assert_ne!(node.info().server_id(), before);
}

#[tokio::test]
async fn after_a_short_hang_the_connection_and_the_order_are_kept() {
    let (deployment, node) = start().await;
    let node = node.response_timeout(Duration::from_millis(50));
    until(PATIENCE, || votes(&node)).await;
    let master = deployment.master().unwrap();
    let (name, mine) = (resource("r"), token("mine"));
    master.stop();
    let late = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    let late = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut, "{late}");
    // Wait long enough for an unwanted reconnect to show up.
    tokio::time::sleep(Duration::from_millis(300)).await;
    master.cont();
    until(PATIENCE, || votes(&node)).await;
    assert!(
        !exists(master, "r"),
        "the release was carried out before its acquire"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn subscriptions_end_with_the_master_and_continue_with_the_next() {
    let (deployment, node) = start().await;
    let (name, mine) = (resource("r"), token("mine"));
    let mut notifications = subscribe_with_retries(&node, "r").await;
    let hangs = Arc::clone(&deployment);
    let happens = spawn_blocking(move || {
        let master = hangs.master().unwrap();
        master.stop();
        hangs.wait_for_promotion(master.port()).unwrap();
    });
    assert_eq!(timeout(PATIENCE, notifications.next()).await.unwrap(), None);
    happens.await.unwrap();
    until(PATIENCE, || async {
        let Ok(mut notifications) = node.subscribe(&name).await else {
            return false;
        };
        let Ok(Vote::Granted { .. }) = node.acquire(&name, &mine, ttl(HOUR)).await else {
            return false;
        };
        node.release_and_notify(&name, &mine).await.is_ok()
            && timeout(PATIENCE, notifications.next())
                .await
                .unwrap()
                .is_some()
    })
    .await;
}
