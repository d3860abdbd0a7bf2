//! Tests fencing tokens on in-memory nodes that lose their counters and reseed them from their
//! clocks. See `docs/guarantees.md` for the consequences.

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

/// Returns a fencing token issued by the first two nodes, after clearing the first node's counter
/// and crashing the second.
async fn lose_counter_on_quorum(nodes: &[MemoryNode], first: &Redlock) -> Fence {
    nodes[2].crash();
    let before = next_fence(first).await.unwrap();
    nodes[2].restart();
    nodes[0].clear_counter(&Resource::new("r").unwrap());
    nodes[1].crash();
    tokio::time::sleep(Duration::from_millis(10)).await;
    before
}

#[tokio::test(start_paused = true)]
async fn fencing_token_increases_after_counter_loss_with_synchronized_clocks() {
    let nodes = MemoryNode::cluster(3);
    let before = lose_counter_on_quorum(&nodes, &client(&nodes)).await;
    assert!(next_fence(&client(&nodes)).await.unwrap() > before);
}

#[tokio::test(start_paused = true)]
async fn fencing_token_can_regress_for_new_client_with_clock_skew() {
    let nodes = MemoryNode::cluster(3);
    nodes[1].step_clock_forward(HOUR);
    let first = client(&nodes);
    let before = lose_counter_on_quorum(&nodes, &first).await;
    // A client that has never seen a fence cannot detect the regression.
    assert!(next_fence(&client(&nodes)).await.unwrap() < before);
    // A client that remembers an earlier fence raises the counters, repairing them for everyone.
    let after = next_fence(&first).await.unwrap();
    assert!(after > before);
    assert!(next_fence(&client(&nodes)).await.unwrap() > after);
}

/// A client can't repair the counters if its last token is more than a day ahead of the nodes'
/// clocks, because the nodes ignore such a token.
#[tokio::test(start_paused = true)]
async fn unrepairable_fencing_regression_fails_until_clocks_catch_up() {
    let nodes = MemoryNode::cluster(3);
    nodes[1].step_clock_forward(48 * HOUR);
    let first = client(&nodes);
    let before = lose_counter_on_quorum(&nodes, &first).await;
    let error = next_fence(&first).await.unwrap_err();
    assert!(
        matches!(error, Error::FenceRegression { last_issued, .. } if last_issued == before),
        "{error}"
    );
    assert!(first.flush(FLUSH_TIMEOUT).await);
    // Once the clocks catch up, fencing tokens increase again.
    tokio::time::sleep(48 * HOUR).await;
    assert!(next_fence(&first).await.unwrap() > before);
}

/// Nodes reject a counter that is days ahead of their own clocks. The nodes' clocks are a year
/// behind the client's, so the client can't tell that the counter is bogus.
#[tokio::test(start_paused = true)]
async fn nodes_reject_counter_far_ahead_of_their_clocks() {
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

/// Healthy counters can be months apart after one is reseeded. This is why a counter is validated
/// against the other nodes' clocks rather than their counters.
#[tokio::test(start_paused = true)]
async fn healthy_counters_can_be_months_apart() {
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
