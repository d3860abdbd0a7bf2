//! Nodes that support pipelining: early releases, and late answers in batches.

use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Redlock, ReleaseOutcome,
    node::{Capability, Resource},
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

use crate::support::{MS, Nodes, SECOND};

fn pipelined() -> (Nodes, Redlock) {
    let nodes = Nodes::new(3);
    (0..3).for_each(|node| nodes.memory(node).enable(Capability::Pipelining));
    let redlock = nodes.redlock();
    (nodes, redlock)
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_gets_one_release_before_it_has_answered() {
    for drops_the_guard in [false, true] {
        let (nodes, redlock) = pipelined();
        nodes.script(2, RequestKind::Acquire, Fault::DelayReply(30 * MS));
        let guard = redlock.lock("r").await.unwrap();
        if drops_the_guard {
            drop(guard);
            sleep(MS).await;
        } else {
            assert!(guard.release().await.is_released());
        }
        assert_eq!(nodes.count_keys(), 0);
        nodes.assert_clean(&redlock).await;
        assert_eq!(nodes.memory(2).calls().release, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_that_overtakes_its_acquire_is_repeated() {
    // The release is answered before or after the acquire.
    for reply in [Fault::None, Fault::DelayReply(10 * MS), Fault::DelayReply(40 * MS)] {
        let (nodes, redlock) = pipelined();
        nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(30 * MS));
        nodes.script(2, RequestKind::Release, reply);
        assert!(redlock.lock("r").await.unwrap().release().await.is_released());
        nodes.assert_clean(&redlock).await;
        assert_eq!(nodes.memory(2).calls().release, 2, "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_without_pipelining_prevents_early_releases() {
    let (nodes, _) = pipelined();
    nodes.memory(0).disable(Capability::Pipelining);
    let redlock = nodes.redlock();
    nodes.script(2, RequestKind::Acquire, Fault::DelayReply(30 * MS));
    redlock.lock("r").await.unwrap().release().await;
    assert_eq!(nodes.memory(2).calls().release, 0);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn late_answers_wait_for_the_next_batch_unless_the_lock_is_extended() {
    let (nodes, redlock) = pipelined();
    nodes.0[2].script(RequestKind::Acquire, [Fault::DelayReply(MS); 3]);
    let first = redlock.lock("first").await.unwrap();
    yield_now().await;
    let second = redlock.lock("second").await.unwrap();
    let mut extended = redlock.lock("extended").await.unwrap();
    sleep(2 * MS).await;
    extended.extend(2 * SECOND).await.unwrap();
    assert_eq!(nodes.memory(2).calls().extend, 1);
    assert_eq!([first.margin(), second.margin(), extended.margin()], [1, 0, 1]);
    sleep(4 * MS).await;
    assert_eq!(second.margin(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_early_release_is_not_repeated_if_the_acquire_was_never_sent() {
    let (nodes, redlock) = pipelined();
    nodes.memory(2).crash();
    for kind in [RequestKind::Acquire, RequestKind::Release] {
        nodes.script(2, kind, Fault::DelayRequest(30 * MS));
    }
    let start = Instant::now();
    assert!(redlock.lock("r").await.unwrap().release().await.is_released());
    redlock.settled().await;
    assert_eq!(start.elapsed(), 30 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_wait_for_a_node_that_has_hung_since_the_acquire() {
    let (nodes, redlock) = pipelined();
    nodes.memory(2).hang();
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(1).evict(&Resource::new("r").unwrap());
    let start = Instant::now();
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Expired);
    assert!(start.elapsed().is_zero());
    sleep(400 * MS).await;
    nodes.memory(2).resume();
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn an_early_release_waits_for_the_minimum_hold_time() {
    let (nodes, redlock) = pipelined();
    nodes.script(2, RequestKind::Acquire, Fault::DelayReply(30 * MS));
    redlock.lock("r").hold_at_least(100 * MS).await.unwrap().release().await;
    sleep(99 * MS).await;
    assert_eq!(nodes.count_keys(), 3);
    nodes.assert_clean(&redlock).await;
}

#[test]
fn an_early_release_is_not_sent_again_when_the_program_exits() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let nodes = runtime.block_on(async {
        let (nodes, redlock) = pipelined();
        nodes.memory(2).hang();
        redlock.lock("r").await.unwrap().release().await;
        nodes
    });
    drop(runtime);
    assert_eq!(nodes.memory(0).calls().release, 1);
}
