//! The queue permit, which decides which waiter of a process may contact the nodes.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Error, Redlock, Renewal, Retry,
    node::{Delivery, FailureKind},
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use tokio::time::{Instant, sleep};

use crate::support::{MS, Nodes, SECOND, paused_runtime};

/// Even waiters that have not contacted any node must report the outage.
#[tokio::test(start_paused = true)]
async fn waiters_in_the_queue_report_an_outage_and_not_contention() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).crash();
    }
    let tasks = (0..5).map(|_| {
        let redlock = redlock.clone();
        async move { redlock.lock("r").timeout(SECOND).await.unwrap_err() }
    });
    for error in join_all(tasks).await {
        let Error::TimedOut { last, .. } = error else {
            panic!("{error}")
        };
        assert!(matches!(*last, Error::Unavailable(_)), "{last}");
    }
    let retry = Retry::fixed(100 * MS).attempts(4).unwrap();
    let tasks = (0..5).map(|_| {
        let redlock = redlock.clone();
        async move { redlock.lock("r").retry(retry).await.unwrap_err() }
    });
    for error in join_all(tasks).await {
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_is_not_polled_is_skipped() {
    let redlock = Nodes::new(3)
        .builder()
        .node_timeout(100 * MS)
        .build()
        .unwrap();
    let with_timeout = redlock.lock("r").timeout(30 * SECOND);
    let with_retries = redlock.lock("r").retry(Retry::fixed(100 * MS).unlimited());
    for next in [with_timeout, with_retries] {
        let guard = redlock.lock("r").await.unwrap();
        let mut idle = Box::pin(redlock.lock("r").timeout(60 * SECOND).into_future());
        assert!((&mut idle).now_or_never().is_none());
        guard.release().await;
        let start = Instant::now();
        let next = next.await.unwrap();
        assert_eq!(start.elapsed(), 2 * SECOND, "at the second check");
        // The skipped task continues, and waits like any other client.
        assert!((&mut idle).now_or_never().is_none());
        next.release().await;
        idle.await.unwrap().release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_ignores_the_release_of_another_client_is_skipped() {
    let nodes = Nodes::new(3);
    let here = nodes.builder().node_timeout(100 * MS).build().unwrap();
    let there = nodes.redlock();
    let guard = there.lock("r").ttl(60 * SECOND).await.unwrap();
    let mut idle = here.lock("r").into_future();
    tokio::time::timeout(SECOND, &mut idle).await.unwrap_err();
    let next = tokio::spawn(here.lock("r").into_future());
    sleep(10 * MS).await;
    guard.release().await;
    let start = Instant::now();
    next.await.unwrap().unwrap().release().await;
    assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
    idle.await.unwrap().release().await;
    nodes.assert_clean(&here).await;
}

#[test]
fn a_waiter_on_a_runtime_that_ends_or_stands_still_does_not_block_another_runtime() {
    for ends in [false, true] {
        let [first, second] = [(); 2].map(|()| {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_time().start_paused(true).build().unwrap()
        });
        let nodes = second.block_on(async { Nodes::new(3) });
        let (here, there) = second.block_on(async { (nodes.redlock(), nodes.redlock()) });
        let guard = second
            .block_on(there.lock("r").ttl(60 * SECOND).into_future())
            .unwrap();
        let waiter = first.spawn(here.lock("r").into_future());
        first.block_on(async { sleep(10 * MS).await });
        assert!(!waiter.is_finished());
        let _standing_still = (!ends).then_some(first);
        second.block_on(async {
            guard.release().await;
            let timeout = if ends { SECOND } else { 30 * SECOND };
            here.lock("r")
                .timeout(timeout)
                .await
                .unwrap()
                .release()
                .await;
        });
    }
}

/// The background task belongs to a runtime that is not running.
#[test]
fn a_release_that_is_not_executed_blocks_the_queue_only_for_a_while() {
    let first = paused_runtime();
    let second = paused_runtime();
    let redlock = {
        let _inside = first.enter();
        let builder = Redlock::builder()
            .nodes(MemoryNode::cluster(3))
            .ttl(500 * MS);
        builder
            .node_timeout(50 * MS)
            .renewal(Renewal::off())
            .build()
            .unwrap()
    };
    drop(first.block_on(redlock.lock("r").into_future()).unwrap());
    second.block_on(async {
        let start = Instant::now();
        let next = redlock.lock("r").timeout(20 * SECOND).await.unwrap();
        assert!(start.elapsed() < 10 * SECOND, "{:?}", start.elapsed());
        drop(next);
    });
}

#[tokio::test(start_paused = true)]
async fn the_longest_possible_timeout_works() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    let waiting: Vec<_> = (0..3)
        .map(|_| {
            let redlock = redlock.clone();
            tokio::spawn(async move {
                let lock = redlock.lock("r");
                lock.clone()
                    .timeout(Duration::MAX)
                    .await
                    .unwrap()
                    .release()
                    .await;
            })
        })
        .collect();
    sleep(10 * MS).await;
    guard.release().await;
    for waiting in waiting {
        waiting.await.unwrap();
    }
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_waiter_gets_the_permit_at_whichever_await_its_owner_is_dropped() {
    for count in [1, 2, 3, 4, 5] {
        for polls in 0..12 {
            let nodes = Nodes::new(count);
            let redlock = nodes.redlock();
            let there = nodes.redlock();
            let guard = there.lock("r").await.unwrap();
            for node in 0..usize::from(count) {
                for _ in 0..30 {
                    nodes.script(node, RequestKind::Acquire, Fault::DelayReply(MS));
                    nodes.script(node, RequestKind::Subscribe, Fault::DelayReply(MS));
                    nodes.script(node, RequestKind::Release, Fault::DelayReply(MS));
                }
            }
            let lock = redlock.lock("r");
            let mut owner = Box::pin(lock.clone().timeout(5 * SECOND).into_future());
            for _ in 0..polls {
                assert!((&mut owner).now_or_never().is_none());
                sleep(MS).await;
            }
            let waiting = tokio::spawn({
                let redlock = redlock.clone();
                async move { redlock.lock("r").timeout(900 * MS).await.unwrap() }
            });
            sleep(MS).await;
            drop(owner);
            sleep(20 * MS).await;
            guard.release().await;
            let start = Instant::now();
            let next = waiting.await.unwrap();
            assert!(
                start.elapsed() < 50 * MS,
                "{count} {polls} {:?}",
                start.elapsed()
            );
            next.release().await;
            nodes.assert_clean(&redlock).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_waiter_gets_the_permit_after_an_error() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let failed = Fault::Fail {
        kind: FailureKind::Other,
        delivery: Delivery::Unknown,
    };
    for node in 0..3 {
        nodes.script(node, RequestKind::Acquire, failed);
    }
    let once = redlock.lock("r").retry(Retry::none());
    let (first, second) = futures::join!(once.clone().into_future(), async {
        redlock.lock("r").timeout(SECOND).await
    });
    assert!(first.is_err());
    second.unwrap().release().await;
    nodes.assert_clean(&redlock).await;
}

/// The pauses of the first task have grown to seconds, which is longer than the timeout of the
/// second.
#[tokio::test(start_paused = true)]
async fn the_next_waiter_polls_with_its_own_pauses() {
    let nodes = Nodes::new(3);
    nodes.occupy(0..3, "r", 60 * SECOND).await;
    let lock = nodes
        .redlock()
        .lock("r")
        .retry(Retry::exponential(10 * MS, 20 * SECOND).unwrap());
    let first = tokio::spawn(lock.clone().into_future());
    sleep(20 * SECOND).await;
    let second = tokio::spawn(lock.timeout(100 * MS).into_future());
    sleep(MS).await;
    first.abort();
    sleep(20 * MS).await;
    nodes.vacate(0..3, "r").await;
    drop(second.await.unwrap().unwrap());
}

/// The waiter must yield, because the holder runs on the same thread.
#[test]
fn a_retry_policy_without_pauses_does_not_block_the_thread() {
    /// A runtime whose expired timers are ready immediately.
    #[derive(Debug)]
    struct ImmediateTimers(TokioRuntime);
    impl Runtime for ImmediateTimers {
        fn now(&self) -> Moment {
            self.0.now()
        }
        fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
            if deadline <= self.now() {
                return Box::pin(std::future::ready(()));
            }
            self.0.sleep_until(deadline)
        }
        fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
            self.0.spawn(task)
        }
    }
    // Wait once in the holder's own queue, and once as a separate client.
    for queued in [true, false] {
        let (done, over) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let nodes = MemoryNode::cluster(3);
                let redlock = || {
                    let builder = Redlock::builder().nodes(nodes.clone()).ttl(60 * SECOND);
                    let builder = builder.runtime(Arc::new(ImmediateTimers(TokioRuntime::new())));
                    builder.renewal(Renewal::off()).build().unwrap()
                };
                let here = redlock();
                let there = if queued { here.clone() } else { redlock() };
                let guard = here.lock("r").await.unwrap();
                let lock = there
                    .lock("r")
                    .retry(Retry::fixed(Duration::ZERO).unlimited());
                let (_, next) = futures::join!(
                    async {
                        sleep(10 * MS).await;
                        guard.release().await;
                    },
                    lock.clone().into_future(),
                );
                drop(next.unwrap());
            });
            done.send(()).unwrap();
        });
        over.recv_timeout(60 * SECOND)
            .expect("a waiter keeps the thread busy");
    }
}
