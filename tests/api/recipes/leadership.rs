//! `Election::spawn` and its handle.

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

#[tokio::test(start_paused = true)]
async fn resign_waits_for_the_release_and_the_follower_leads_at_once() {
    let nodes = Nodes::new(1);
    nodes.0[0].rule(|_, _| Fault::DelayRequest(10 * MS));
    let first = spawn(&nodes, "first");
    assert!(first.term().is_none());
    let term = first.elected().await.unwrap();
    let second = spawn(&nodes, "second");
    timeout(5 * SECOND, second.elected()).await.unwrap_err();
    assert_eq!(first.term().unwrap().fence(), term.fence());
    assert_eq!(first.elected().await.unwrap().fence(), term.fence());

    let start = Instant::now();
    first.resign().await;
    assert!(!term.loss().is_valid());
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
    assert_eq!(term.loss().lost().await, None);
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
    assert_eq!(first.loss().lost().await, Some(LossReason::NoProgress));
    assert!(leadership.term().is_none());
    assert!(leadership.elected().await.unwrap().fence() > first.fence());
}

#[tokio::test(start_paused = true)]
async fn each_caller_gets_the_error_that_ends_the_election() {
    let nodes = Nodes::new(1);
    nodes.0[0].rule(|_, _| Fault::Fail {
        kind: FailureKind::Misconfigured,
        delivery: Delivery::NotSent,
    });
    let leadership = spawn(&nodes, "a");
    let (first, second) = tokio::join!(leadership.elected(), leadership.elected());
    for result in [first, second, leadership.elected().await] {
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
    assert!(leadership.term().is_none());
    leadership.resign().await;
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
    assert!(!term.loss().is_valid());
    for leadership in [outside, ended] {
        let result = leadership.elected().now_or_never().unwrap();
        assert!(matches!(result, Err(Error::NoRuntime(_))), "{result:?}");
        leadership.resign().now_or_never().unwrap();
    }
}
