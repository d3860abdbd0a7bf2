//! Verifies that seeded clients behave deterministically on in-memory nodes.

use std::{collections::HashSet, time::Duration};

use futures::future::join_all;
use redlocks::{
    Redlock, RedlockBuilder,
    testkit::{self, MemoryNode, SimRandom},
};
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, paused_runtime};

/// Runs `test` 100 times and returns the number of distinct results.
fn count_distinct_results(test: impl AsyncFn() -> Vec<Duration>) -> usize {
    (0..100)
        .map(|_| paused_runtime().block_on(test()))
        .collect::<HashSet<_>>()
        .len()
}

fn seeded_builder() -> RedlockBuilder {
    Redlock::builder().random(SimRandom::new(1))
}

/// Holds a lock through a few renewals and returns its expiry time, relative to the call.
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
fn seeded_clients_are_deterministic() {
    assert_eq!(
        count_distinct_results(async || vec![hold(testkit::redlock(3)).await]),
        1
    );
    assert_eq!(
        count_distinct_results(|| three_clients_after_an_outage(seeded_builder())),
        1
    );
}

/// The default holder name includes the process ID, which changes from run to run.
#[tokio::test(start_paused = true)]
async fn renewal_timing_is_independent_of_holder_name() {
    let client = |owner| {
        seeded_builder()
            .nodes(MemoryNode::cluster(3))
            .owner(owner)
            .build()
    };
    let one = hold(client("host/4711").unwrap()).await;
    let other = hold(client("host/4712").unwrap()).await;
    assert_eq!(one, other);
}

#[test]
fn unseeded_clients_stay_random() {
    assert!(
        count_distinct_results(async || vec![
            hold(redlocks::memory::builder().build().unwrap()).await
        ]) > 1
    );
    assert!(count_distinct_results(|| three_clients_after_an_outage(Redlock::builder())) > 1);
}

#[tokio::test]
async fn clients_from_one_seeded_builder_have_different_tokens() {
    let builder = seeded_builder().nodes(MemoryNode::cluster(1));
    let one = builder.clone().build().unwrap().lock("a").await.unwrap();
    let other = builder.build().unwrap().lock("b").await.unwrap();
    assert_ne!(one.token().as_bytes()[..40], other.token().as_bytes()[..40]);
}
