//! Unit tests on nodes in memory have the same result in each run.

use std::{collections::HashSet, time::Duration};

use futures::future::join_all;
use redlocks::{
    Redlock, RedlockBuilder,
    runtime::OsRandom,
    testkit::{self, MemoryNode},
};
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, paused_runtime};

/// How many different results 100 runs have.
fn results(test: impl AsyncFn() -> Vec<Duration>) -> usize {
    (0..100)
        .map(|_| paused_runtime().block_on(test()))
        .collect::<HashSet<_>>()
        .len()
}

/// When the lock would expire after some renewals.
async fn hold(redlock: Redlock) -> Duration {
    let start = Instant::now();
    let guard = redlock.lock("r").await.unwrap();
    sleep(8 * SECOND).await;
    start.elapsed() + guard.remaining()
}

async fn three_clients_after_an_outage(builder: RedlockBuilder) -> Vec<Duration> {
    let nodes = MemoryNode::cluster(3);
    let clients = [(); 3].map(|()| builder.clone().nodes(nodes.clone()).build().unwrap());
    nodes.iter().for_each(MemoryNode::crash);
    tokio::spawn(async move {
        sleep(4 * SECOND).await;
        nodes.iter().for_each(MemoryNode::restart);
    });
    join_all(clients.map(hold)).await
}

#[test]
fn tests_have_one_result() {
    assert_eq!(results(async || vec![hold(testkit::redlock(3)).await]), 1);
    assert_eq!(
        results(|| three_clients_after_an_outage(Redlock::builder())),
        1
    );
}

#[test]
fn production_locks_in_memory_and_a_chosen_source_stay_random() {
    assert!(results(async || vec![hold(redlocks::memory::builder().build().unwrap()).await]) > 1);
    assert!(results(|| three_clients_after_an_outage(Redlock::builder().random(OsRandom))) > 1);
}

#[tokio::test]
async fn tokens_stay_random() {
    let one = testkit::redlock(1).lock("r").await.unwrap();
    let other = testkit::redlock(1).lock("r").await.unwrap();
    assert_ne!(one.token().as_bytes()[..40], other.token().as_bytes()[..40]);
}
