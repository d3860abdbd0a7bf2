//! Nodes that lose their fence counters start again from their clocks. `docs/guarantees.md`
//! describes the consequences.

use std::time::Duration;

use redlock_testkit::MemoryNode;
use redlocks::{Error, Fence, Redlock, Retry, node::Resource};
use redlocks_tests::FLUSH_TIMEOUT;

const HOUR: Duration = Duration::from_secs(3600);

fn client(nodes: &[MemoryNode]) -> Redlock {
    Redlock::builder().nodes(nodes.to_vec()).build().unwrap()
}

async fn next_fence(redlock: &Redlock) -> Result<Fence, Error> {
    let guard = redlock.lock("r").fenced().retry(Retry::none()).await?;
    let fence = guard.fence();
    guard.release().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    Ok(fence)
}

/// The client gets a fence from *a* and *b*. Then *a* loses its counter, and *b* is down.
async fn lose_the_counter_of_a_majority(nodes: &[MemoryNode], first: &Redlock) -> Fence {
    nodes[2].crash();
    let before = next_fence(first).await.unwrap();
    nodes[2].restart();
    nodes[0].clear_counter(&Resource::new("r").unwrap());
    nodes[1].crash();
    tokio::time::sleep(Duration::from_millis(10)).await;
    before
}

#[tokio::test(start_paused = true)]
async fn with_synchronized_clocks_fences_grow_although_a_counter_was_lost() {
    let nodes = MemoryNode::cluster(3);
    let before = lose_the_counter_of_a_majority(&nodes, &client(&nodes)).await;
    assert!(next_fence(&client(&nodes)).await.unwrap() > before);
}

#[tokio::test(start_paused = true)]
async fn with_different_clocks_a_new_client_can_get_a_smaller_fence() {
    let nodes = MemoryNode::cluster(3);
    nodes[1].step_clock_forward(HOUR);
    let first = client(&nodes);
    let before = lose_the_counter_of_a_majority(&nodes, &first).await;
    // A client that has never seen a fence cannot detect the regression.
    assert!(next_fence(&client(&nodes)).await.unwrap() < before);
    // A client that remembers an earlier fence raises the counters, which helps all clients.
    let after = next_fence(&first).await.unwrap();
    assert!(after > before);
    assert!(next_fence(&client(&nodes)).await.unwrap() > after);
}

/// Nodes ignore a fence that is more than a day ahead of their clocks.
#[tokio::test(start_paused = true)]
async fn a_smaller_fence_than_before_is_an_error() {
    let nodes = MemoryNode::cluster(3);
    nodes[1].step_clock_forward(48 * HOUR);
    let first = client(&nodes);
    let before = lose_the_counter_of_a_majority(&nodes, &first).await;
    let error = next_fence(&first).await.unwrap_err();
    assert!(
        matches!(error, Error::FenceRegression { last_issued, .. } if last_issued == before),
        "{error}"
    );
    assert!(first.flush(FLUSH_TIMEOUT).await);
    // When the clocks have caught up, fences grow again.
    tokio::time::sleep(48 * HOUR).await;
    assert!(next_fence(&first).await.unwrap() > before);
}

/// The clocks of these nodes are a year behind the client's, so the client cannot tell that the
/// counter is false.
#[tokio::test(start_paused = true)]
async fn a_majority_does_not_follow_a_counter_that_is_far_ahead() {
    let nodes = MemoryNode::cluster(3);
    let redlock = client(&nodes);
    let before = next_fence(&redlock).await.unwrap();
    nodes[0].step_clock_forward(4 * 24 * HOUR);
    nodes[0].clear_counter(&Resource::new("r").unwrap());
    let error = next_fence(&redlock).await.unwrap_err().to_string();
    assert!(error.contains("days ahead of this node's clock"), "{error}");
    nodes[0].crash();
    assert_eq!(next_fence(&redlock).await.unwrap().get(), before.get() + 2);
}

/// This is why a counter is compared with the clocks of the other nodes, and not with their
/// counters.
#[tokio::test(start_paused = true)]
async fn the_counters_of_healthy_nodes_can_be_months_apart() {
    let nodes = MemoryNode::cluster(3);
    let resource = Resource::new("r").unwrap();
    let redlock = client(&nodes);
    let month = 30 * 24 * HOUR;
    let before = next_fence(&redlock).await.unwrap();
    tokio::time::sleep(2 * month).await;
    nodes[0].clear_counter(&resource);
    nodes[2].crash();
    assert_eq!(nodes[1].counter(&resource), Some(before));
    let after = next_fence(&redlock).await.unwrap();
    assert!(Duration::from_micros(after.get() - before.get()) >= 2 * month);
}
