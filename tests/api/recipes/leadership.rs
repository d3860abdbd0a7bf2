//! `Election::spawn` and its handle.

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

fn refusing_logins_for(time: Duration) -> Nodes {
    let nodes = Nodes::new(1);
    let end = Instant::now() + time;
    let refusal = Fault::Fail {
        kind: FailureKind::Misconfigured,
        delivery: Delivery::NotSent,
    };
    nodes.0[0].set_rule(move |_, _| {
        if Instant::now() < end {
            refusal
        } else {
            Fault::None
        }
    });
    nodes
}

#[tokio::test(start_paused = true)]
async fn resign_waits_for_the_release_and_the_follower_leads_at_once() {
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
async fn a_dropped_handle_ends_its_term_and_takes_part_no_more() {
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
async fn after_an_outage_only_one_process_reports_a_term() {
    let nodes = Nodes::new(3);
    let handles = ["a", "b", "c"].map(|owner| spawn(&nodes, owner));
    // Returns the number of leaders at the end of this time.
    let watch = async |seconds: u32| {
        let leaders = || handles.iter().filter_map(Leadership::term).count();
        for _ in 0..100 * seconds {
            sleep(10 * MS).await;
            assert!(leaders() <= 1, "two processes lead");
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
async fn after_a_loss_elected_waits_for_the_next_term() {
    let nodes = Nodes::new(1);
    let election = process(&nodes, "a").leader("l");
    let leadership = election.progress_timeout(3 * SECOND).spawn();
    let first = leadership.elected().await.unwrap();
    assert_eq!(
        first.loss_signal().lost().await,
        Some(LossReason::NoProgress)
    );
    assert!(leadership.term().is_none());
    assert!(leadership.elected().await.unwrap().fence() > first.fence());
}

#[tokio::test(start_paused = true)]
async fn each_caller_gets_the_error_of_the_nodes_and_the_election_goes_on() {
    let nodes = refusing_logins_for(15 * SECOND);
    let leadership = spawn(&nodes, "a");
    let (first, second) = tokio::join!(leadership.elected(), leadership.elected());
    for result in [first, second, leadership.elected().await] {
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
    assert!(leadership.term().is_none());

    let mut errors = 0;
    while leadership.elected().await.is_err() {
        errors += 1;
        assert!(errors <= 15, "there is more than one error a second");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_recovered_returns_no_old_error_and_takes_over() {
    let nodes = refusing_logins_for(2 * SECOND);
    nodes.occupy([0], "l", 30 * SECOND).await;
    let leadership = spawn(&nodes, "a");
    sleep(5 * SECOND).await;
    leadership.elected().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn resign_does_not_wait_for_the_pause_after_an_error() {
    let leadership = spawn(&refusing_logins_for(60 * SECOND), "a");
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
async fn step_down_lets_a_follower_lead_at_once() {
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
async fn step_down_ends_only_its_own_term_and_the_process_takes_part_again() {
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

/// The handle is dropped during its attempt, or as the leader. The last node is the slowest.
#[tokio::test(start_paused = true)]
async fn flush_waits_until_a_dropped_handle_has_released_all_nodes() {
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
fn a_missing_or_ended_runtime_is_an_error() {
    let nodes = Nodes::new(1);
    let outside = spawn(&nodes, "outside");
    let runtime = paused_runtime();
    let ended = {
        let _inside = runtime.enter();
        spawn(&nodes, "ended")
    };
    let term = runtime.block_on(ended.elected()).unwrap();
    drop(runtime);
    assert!(!term.loss_signal().is_valid());
    for leadership in [outside, ended] {
        let result = leadership.elected().now_or_never().unwrap();
        assert!(matches!(result, Err(Error::NoRuntime(_))), "{result:?}");
        leadership.resign().now_or_never().unwrap();
    }
}
