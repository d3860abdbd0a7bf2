//! Unit tests on nodes in memory have the same result in each run.

use std::{collections::HashSet, time::Duration};

use futures::future::join_all;
use redlocks::{
    Redlock, RedlockBuilder,
    testkit::{self, MemoryNode, SimRandom},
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

fn seeded() -> RedlockBuilder {
    Redlock::builder().random(SimRandom::new(1))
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
    assert_eq!(results(|| three_clients_after_an_outage(seeded())), 1);
}

/// The name of a holder has the process ID, which is different in each run.
#[tokio::test(start_paused = true)]
async fn the_result_does_not_depend_on_the_name_of_the_holder() {
    let client = |owner| seeded().nodes(MemoryNode::cluster(3)).owner(owner).build();
    let one = hold(client("host/4711").unwrap()).await;
    let other = hold(client("host/4712").unwrap()).await;
    assert_eq!(one, other);
}

#[test]
fn clients_without_a_seed_stay_random() {
    assert!(results(async || vec![hold(redlocks::memory::builder().build().unwrap()).await]) > 1);
    assert!(results(|| three_clients_after_an_outage(Redlock::builder())) > 1);
}

#[tokio::test]
async fn clients_from_one_seeded_builder_have_different_tokens() {
    let builder = seeded().nodes(MemoryNode::cluster(1));
    let one = builder.clone().build().unwrap().lock("a").await.unwrap();
    let other = builder.build().unwrap().lock("b").await.unwrap();
    assert_ne!(one.token().as_bytes()[..40], other.token().as_bytes()[..40]);
}
