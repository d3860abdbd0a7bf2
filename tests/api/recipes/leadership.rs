//! Tests background leader election with `Election::spawn` and its `Leadership` handle, on
//! in-memory nodes.

use std::time::Duration;

use futures::FutureExt;
use redlock_testkit::Fault;
use redlocks::{
    Error, LossReason,
    node::{Delivery, FailureKind},
    recipes::Leadership,
};
use tokio::time::{Instant, sleep, timeout};

use super::process;
use crate::support::{MS, Nodes, SECOND, paused_runtime};

fn spawn(nodes: &Nodes, owner: &str) -> Leadership {
    process(nodes, owner).leader("l").spawn()
}

fn nodes_failing_auth_for(duration: Duration) -> Nodes {
    let nodes = Nodes::new(1);
    let recovers_at = Instant::now() + duration;
    let auth_failure = Fault::Fail {
        kind: FailureKind::Misconfigured,
        delivery: Delivery::NotSent,
    };
    nodes.0[0].set_rule(move |_, _| {
        if Instant::now() < recovers_at {
            auth_failure
        } else {
            Fault::None
        }
    });
    nodes
}

#[tokio::test(start_paused = true)]
async fn resign_waits_for_release_and_follower_takes_over_immediately() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|_, _| Fault::DelayRequest(10 * MS));
    let first = spawn(&nodes, "first");
    assert!(first.term().is_none());
    let term = first.elected().await.unwrap();
    let second = spawn(&nodes, "second");
    timeout(5 * SECOND, second.elected()).await.unwrap_err();
    assert_eq!(first.term().unwrap().fence(), term.fence());
    assert_eq!(first.elected().await.unwrap().fence(), term.fence());

    let start = Instant::now();
    first.resign().await;
    assert!(!term.loss_signal().is_valid());
    assert_ne!(nodes.tokens("l"), [Some(term.token().clone())]);
    assert!(second.elected().await.unwrap().fence() > term.fence());
    assert!(start.elapsed() < 100 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn dropped_handle_ends_term_and_stops_campaigning() {
    let nodes = Nodes::new(3);
    let leader = spawn(&nodes, "leader");
    let term = leader.elected().await.unwrap();
    let follower = spawn(&nodes, "follower");
    sleep(SECOND).await;
    drop(follower);

    let start = Instant::now();
    drop(leader);
    assert_eq!(term.loss_signal().lost().await, None);
    assert!(start.elapsed().is_zero());
    sleep(5 * SECOND).await;
    assert_eq!(nodes.count_keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn repeated_quorum_loss_never_causes_split_brain() {
    let nodes = Nodes::new(3);
    let handles = ["a", "b", "c"].map(|owner| spawn(&nodes, owner));
    // Asserts that there's at most one leader for `seconds`, then returns the final leader count.
    let watch = async |seconds: u32| {
        let leaders = || handles.iter().filter_map(Leadership::term).count();
        for _ in 0..100 * seconds {
            sleep(10 * MS).await;
            assert!(leaders() <= 1, "split brain: two concurrent leaders");
        }
        leaders()
    };
    for _ in 0..8 {
        assert_eq!(watch(5).await, 1);
        (0..2).for_each(|node| nodes.memory(node).crash());
        assert_eq!(watch(3).await, 0);
        (0..2).for_each(|node| nodes.memory(node).restart());
    }
}

#[tokio::test(start_paused = true)]
async fn elected_waits_for_next_term_after_loss() {
    let nodes = Nodes::new(1);
    let election = process(&nodes, "a").leader("l");
    let leadership = election.progress_timeout(3 * SECOND).spawn();
    let first = leadership.elected().await.unwrap();
    let start = Instant::now();
    assert_eq!(
        first.loss_signal().lost().await,
        Some(LossReason::NoProgress)
    );
    assert_eq!(start.elapsed(), 3 * SECOND);
    assert!(leadership.term().is_none());
    assert!(leadership.elected().await.unwrap().fence() > first.fence());
}

#[tokio::test(start_paused = true)]
async fn node_errors_reach_every_caller_and_election_continues() {
    let nodes = nodes_failing_auth_for(15 * SECOND);
    let leadership = spawn(&nodes, "a");
    let start = Instant::now();
    let (first, second) = tokio::join!(leadership.elected(), leadership.elected());
    assert!(start.elapsed().is_zero(), "a caller missed the first error");
    for result in [first, second, leadership.elected().await] {
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
    assert!(leadership.term().is_none());

    let mut errors = 0;
    while leadership.elected().await.is_err() {
        errors += 1;
        assert!(errors <= 15, "got more than one error per second");
    }
}

#[tokio::test(start_paused = true)]
async fn elected_returns_unreported_error_during_retry_delay() {
    let leadership = spawn(&nodes_failing_auth_for(500 * MS), "a");
    sleep(100 * MS).await;
    let result = leadership.elected().await;
    assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn recovered_follower_takes_over_without_stale_error() {
    let nodes = nodes_failing_auth_for(2 * SECOND);
    nodes.occupy([0], "l", 30 * SECOND).await;
    let leadership = spawn(&nodes, "a");
    sleep(5 * SECOND).await;
    leadership.elected().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn resign_interrupts_retry_delay() {
    let leadership = spawn(&nodes_failing_auth_for(60 * SECOND), "a");
    leadership.elected().await.unwrap_err();
    timeout(MS, leadership.resign()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_end_the_election() {
    let leadership = process(&Nodes::new(1), "a").leader("").spawn();
    for _ in 0..3 {
        let result = timeout(MS, leadership.elected()).await.unwrap();
        assert!(matches!(result, Err(Error::Config(_))), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn step_down_lets_follower_take_over_immediately() {
    let nodes = Nodes::new(3);
    let first = spawn(&nodes, "first");
    let term = first.elected().await.unwrap();
    let second = spawn(&nodes, "second");
    sleep(SECOND).await;
    first.step_down(&term);
    assert!(first.term().is_none());
    timeout(100 * MS, second.elected()).await.unwrap().unwrap();
    assert!(!term.loss_signal().is_valid());
}

#[tokio::test(start_paused = true)]
async fn step_down_ends_only_given_term_and_keeps_campaigning() {
    let leadership = spawn(&Nodes::new(1), "a");
    let first = leadership.elected().await.unwrap();
    let start = Instant::now();
    leadership.step_down(&first);
    let second = leadership.elected().await.unwrap();
    assert_eq!(start.elapsed(), SECOND);
    assert!(second.fence() > first.fence());

    leadership.step_down(&first);
    sleep(5 * SECOND).await;
    assert_eq!(leadership.term().unwrap().fence(), second.fence());
}

/// `flush` waits for even the slowest node to release, whether the handles are dropped mid-attempt
/// or after they're elected.
#[tokio::test(start_paused = true)]
async fn flush_waits_for_dropped_handle_to_release_on_all_nodes() {
    for age in [7 * MS, 200 * MS] {
        let nodes = Nodes::new(3);
        for (node, delay) in nodes.0.iter().zip([5 * MS, 10 * MS, 30 * MS]) {
            node.set_rule(move |_, _| Fault::DelayRequest(delay));
        }
        let redlock = process(&nodes, "a");
        let handles = ["l", "m"].map(|name| redlock.leader(name).spawn());
        sleep(age).await;
        assert_ne!(nodes.count_keys(), 0);
        drop(handles);
        nodes.assert_clean(&redlock).await;
    }
}

#[test]
fn missing_or_shut_down_runtime_is_an_error() {
    let nodes = Nodes::new(1);
    let outside = spawn(&nodes, "outside");
    let runtime = paused_runtime();
    let orphaned = {
        let _inside = runtime.enter();
        spawn(&nodes, "ended")
    };
    let term = runtime.block_on(orphaned.elected()).unwrap();
    drop(runtime);
    assert!(!term.loss_signal().is_valid());
    for leadership in [outside, orphaned] {
        let result = leadership.elected().now_or_never().unwrap();
        assert!(matches!(result, Err(Error::NoRuntime(_))), "{result:?}");
        leadership.resign().now_or_never().unwrap();
    }
}
