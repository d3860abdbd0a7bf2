//! Tests how long an attempt waits for the deciding node after a split vote, against in-memory
//! nodes. The attempt's keys block every other client in the meantime.

use std::{sync::mpsc, time::Duration};

use redlock_testkit::{Fault, FaultyNode, RequestKind, SimRandom};
use redlocks::Redlock;
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::Instant;

use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn wait_for_unresponsive_node_doubles_up_to_a_cap() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().build().unwrap();
    // Being the last to vote doesn't earn a node longer waits.
    nodes.script(2, RequestKind::Acquire, Fault::DelayReply(MS));
    redlock.lock("earlier").await.unwrap().release().await;
    nodes.assert_clean(&redlock).await;

    nodes.memory(2).hang();
    assert_waits_double_up_to_cap(&nodes, &redlock).await;
}

#[tokio::test(start_paused = true)]
async fn try_acquire_retries_share_one_node_timeout() {
    let nodes = Nodes::new(3);
    nodes.occupy([1], "r", 60 * SECOND).await;
    nodes.memory(2).hang();
    let lock = nodes.redlock().lock("r");
    let start = Instant::now();
    assert!(lock.try_acquire().await.unwrap().is_none());
    // The 50 ms node timeout starts after the first split vote.
    assert!(start.elapsed() <= 55 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn late_failures_do_not_lift_the_cap() {
    let nodes = Nodes::new(3);
    nodes.0[2].set_rule(|kind, _| match kind {
        RequestKind::Acquire => Fault::DropRequest,
        _ => Fault::None,
    });
    let slow = FaultyNode::new(nodes.0[2].as_ref().clone());
    slow.set_rule(|_, _| Fault::DelayReply(150 * MS));
    let builder = Redlock::builder().nodes(nodes.0[..2].to_vec()).node(slow);
    let redlock = builder.random(SimRandom::new(0)).build().unwrap();

    assert_waits_double_up_to_cap(&nodes, &redlock).await;
}

/// A read may include connection setup, so it says little about how long a vote takes.
#[tokio::test(start_paused = true)]
async fn slow_read_does_not_lengthen_the_wait() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().build().unwrap();
    for node in 0..3 {
        nodes.script(node, RequestKind::Inspect, Fault::DelayReply(SECOND));
    }
    assert!(!redlock.is_locked("r").await.unwrap());

    nodes.memory(2).hang();
    assert_waits_double_up_to_cap(&nodes, &redlock).await;
}

/// Splits the vote between the first two nodes, and checks how long each attempt keeps its key.
async fn assert_waits_double_up_to_cap(nodes: &Nodes, redlock: &Redlock) {
    nodes.occupy([1], "r", 60 * SECOND).await;
    let (waits_tx, waits_rx) = mpsc::channel();
    let mut acquired_at = Instant::now();
    nodes.0[0].set_rule(move |kind, _| {
        match kind {
            RequestKind::Acquire => acquired_at = Instant::now(),
            RequestKind::Release => waits_tx.send(acquired_at.elapsed()).unwrap(),
            _ => {}
        }
        Fault::None
    });

    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    let expected = [2, 4, 8, 16, 32, 64, 100, 100].map(Duration::from_millis);
    let waits: Vec<_> = waits_rx.try_iter().collect();
    assert!(waits.starts_with(&expected), "{waits:?}");
    assert_eq!(waits.iter().max(), expected.last(), "{waits:?}");
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}
