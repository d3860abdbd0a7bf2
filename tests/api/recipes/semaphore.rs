//! Tests the semaphore on in-memory nodes: permit limits, waking waiters, fairness, and recovery
//! from crashes and outages.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{Error, Guard, observe::*};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::{builder, process, spin_detector::SpinDetector};
use crate::{
    lock::event_log::EventLog,
    support::{MS, Nodes, SECOND},
};

#[tokio::test(start_paused = true)]
async fn each_permit_is_a_separate_lock() {
    let nodes = Nodes::new(3);
    let redlock = process(&nodes, "a");
    let semaphore = redlock.semaphore("s", 3);
    let guards = join_all((0..3).map(|_| semaphore.acquire())).await;
    let names = guards
        .iter()
        .map(|guard| guard.as_ref().unwrap().resource().as_str());
    assert_eq!(
        names.collect::<BTreeSet<_>>(),
        [
            "s#redlocks:{a0f1}permit:0",
            "s#redlocks:{a0f1}permit:1",
            "s#redlocks:{a0f1}permit:2"
        ]
        .into()
    );
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    let fourth = semaphore
        .clone()
        .timeout(100 * MS)
        .acquire()
        .await
        .unwrap_err();
    assert!(
        matches!(fourth, Error::TimedOut { .. }) && fourth.is_contended(),
        "{fourth}"
    );
    // The permits are renewed.
    sleep(5 * SECOND).await;
    assert!(
        guards
            .iter()
            .all(|guard| guard.as_ref().unwrap().is_valid())
    );
    drop(guards);
    assert!(
        semaphore.try_acquire().await.unwrap().is_some(),
        "`try_acquire` must wait for pending releases"
    );
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_served_together_keep_their_own_settings() {
    let nodes = Nodes::new(1);
    let held = process(&nodes, "a")
        .semaphore("s", 2)
        .acquire_many(2)
        .await
        .unwrap();
    let semaphore = process(&nodes, "b").semaphore("s", 2);
    // The latency lets both waiters arrive before either is served.
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(MS));
    let ttls = [2 * SECOND, 3 * SECOND];
    let waiters = ttls.map(|ttl| {
        tokio::spawn(
            semaphore
                .clone()
                .configure_lock(|lock| lock.ttl(ttl))
                .acquire(),
        )
    });
    sleep(100 * MS).await;
    drop(held);
    for (permit, ttl) in join_all(waiters).await.into_iter().zip(ttls) {
        assert_eq!(permit.unwrap().unwrap().lease().ttl().get(), ttl);
    }
}

#[tokio::test(start_paused = true)]
async fn finding_free_permits_takes_few_attempts() {
    let nodes = Nodes::new(1);
    let local = process(&nodes, "a");
    let remote = process(&nodes, "b");
    let first = local.semaphore("s", 20).acquire().await.unwrap();
    let calls = nodes.memory(0).calls();
    assert_eq!(
        (calls.acquire, calls.inspect),
        (1, 1),
        "expected one acquire, plus one inspect for the gate"
    );
    // Another client takes the remaining 19 permits.
    let mut others: Vec<Guard> = Vec::new();
    for _ in 0..19 {
        others.push(remote.semaphore("s", 20).acquire().await.unwrap());
    }
    let calls = nodes.memory(0).calls();
    assert!(calls.acquire <= 1 + 2 * 19, "{calls:?}");
    assert!(
        remote
            .semaphore("s", 20)
            .try_acquire()
            .await
            .unwrap()
            .is_none()
    );
    drop((first, others));
}

#[tokio::test(start_paused = true)]
async fn releasing_any_permit_wakes_waiter_in_another_process() {
    let nodes = Nodes::new(3);
    let local = process(&nodes, "a");
    let remote = process(&nodes, "b");
    let semaphore = local
        .semaphore("s", 3)
        .configure_lock(|lock| lock.ttl(60 * SECOND));
    for released in 0..3 {
        let mut guards: Vec<Guard> = Vec::new();
        for _ in 0..3 {
            guards.push(semaphore.acquire().await.unwrap());
        }
        let remote = remote.clone();
        let waiting = tokio::spawn(async move { remote.semaphore("s", 3).acquire().await });
        sleep(SECOND / 2).await;
        let before = nodes.memory(0).calls();
        sleep(SECOND / 2).await;
        let calls = nodes.memory(0).calls();
        let extensions = calls.extend - before.extend;
        assert_eq!(
            calls.total() - extensions,
            before.total(),
            "the waiter is polling"
        );
        let start = Instant::now();
        let guard = guards.remove(released);
        let name = guard.resource().clone();
        guard.release().await;
        assert_eq!(*waiting.await.unwrap().unwrap().resource(), name);
        assert!(start.elapsed() < 20 * MS, "{:?}", start.elapsed());
        drop(guards);
        assert!(local.flush(FLUSH_TIMEOUT).await);
    }
}

#[tokio::test(start_paused = true)]
async fn releasing_multiple_permits_wakes_as_many_waiters() {
    // Each case lists the process that each waiter runs in. Process 0 holds the permits.
    for waiters in [[0, 0, 0], [0, 1, 1], [1, 1, 1], [1, 2, 3]] {
        let nodes = Nodes::new(3);
        let semaphores = ["a", "b", "c", "d"].map(|name| process(&nodes, name).semaphore("s", 3));
        let guards = semaphores[0].acquire_many(3).await.unwrap();
        let release = async {
            sleep(100 * MS).await;
            drop(guards);
            Instant::now()
        };
        let waiting = join_all(waiters.map(|process| semaphores[process].acquire()));
        let (permits, released) = futures::join!(waiting, release);
        assert!(permits.iter().all(Result::is_ok));
        assert!(
            released.elapsed() < 20 * MS,
            "{waiters:?}: {:?}",
            released.elapsed()
        );
    }
}

/// A waiter gets a permit even if the slow node casts the deciding vote. A waiter with several
/// permits to choose from abandons a split vote early. If it needed the slow node's vote, that
/// costs it one retry delay.
#[tokio::test(start_paused = true)]
async fn slow_node_decides_split_vote() {
    for permits in [1, 2] {
        let nodes = Nodes::new(3);
        let start = Instant::now();
        nodes
            .occupy(0..3, "s#redlocks:{a0f1}permit:1", 60 * SECOND)
            .await;
        nodes
            .occupy(0..1, "s#redlocks:{a0f1}permit:0", 60 * SECOND)
            .await;
        nodes
            .occupy(1..3, "s#redlocks:{a0f1}permit:0", SECOND)
            .await;
        for _ in 0..100 {
            nodes.script(2, RequestKind::Acquire, Fault::DelayReply(40 * MS));
        }
        // The slow node never reports its expiry in time, so the waiter polls. Use a fixed retry
        // delay, since the default is random and can be up to a second.
        let redlock = builder(&nodes)
            .retry(redlocks::Retry::fixed(50 * MS))
            .build()
            .unwrap();
        drop(redlock.semaphore("s", permits).acquire().await.unwrap());
        assert!(
            start.elapsed() < 1500 * MS,
            "{permits} permits: {:?}",
            start.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_names_no_holder_if_permit_is_split_between_clients() {
    let nodes = Nodes::new(2);
    let permit = nodes.redlock().semaphore("s", 1).acquire().await.unwrap();
    nodes.memory(1).evict(permit.resource());
    nodes.occupy([1], permit.resource().as_str(), SECOND).await;
    let semaphore = nodes.redlock().semaphore("s", 1).timeout(100 * MS);
    let error = semaphore.acquire().await.unwrap_err();
    assert!(error.report().unwrap().holder().is_none(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn crashed_holders_permit_expires_after_ttl() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = process(&nodes, "b");
    let start = Instant::now();
    for _ in 0..2 {
        // Simulate a crash: the permit is neither renewed nor released.
        std::mem::forget(local.semaphore("s", 3).acquire().await.unwrap());
        sleep(300 * MS).await;
    }
    let other = remote.semaphore("s", 3).acquire().await.unwrap();
    drop(remote.semaphore("s", 3).acquire().await.unwrap());
    let elapsed = start.elapsed();
    assert!(
        elapsed >= SECOND && elapsed <= SECOND + 50 * MS,
        "{elapsed:?}"
    );
    drop(other);
}

/// `acquire_many` succeeds even though other callers keep taking single permits, so the permits are
/// never all free by chance.
#[tokio::test(start_paused = true)]
async fn acquire_many_is_not_starved() {
    let nodes = Nodes::new(3);
    let busy: Vec<_> = (0..6)
        .map(|index| {
            let redlock = process(&nodes, &format!("busy{index}"));
            tokio::spawn(async move {
                loop {
                    let guard = redlock.semaphore("s", 3).acquire().await.unwrap();
                    sleep(100 * MS).await;
                    guard.release().await;
                }
            })
        })
        .collect();
    sleep(SECOND).await;
    let one = process(&nodes, "one");
    let two = process(&nodes, "two");
    let all = async |redlock: redlocks::Redlock| {
        let semaphore = redlock.semaphore("s", 3).timeout(30 * SECOND);
        let guards = semaphore.acquire_many(3).await.unwrap();
        assert!(guards.len() == 3 && guards.iter().all(Guard::is_valid));
        assert!(
            redlock
                .semaphore("s", 3)
                .try_acquire()
                .await
                .unwrap()
                .is_none()
        );
    };
    // The two clients must not deadlock.
    futures::join!(all(one), all(two));
    busy.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(start_paused = true)]
async fn local_tasks_acquire_in_fifo_order_and_share_one_subscription() {
    let nodes = Nodes::new(3);
    let local = process(&nodes, "a");
    let remote = process(&nodes, "b");
    let guards = remote.semaphore("s", 2).acquire_many(2).await.unwrap();
    let order = Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for index in 0..20 {
        let local = local.clone();
        let order = Arc::clone(&order);
        tasks.push(tokio::spawn(async move {
            let guard = local.semaphore("s", 2).acquire().await.unwrap();
            order.lock().unwrap().push(index);
            sleep(10 * MS).await;
            guard.release().await;
        }));
        sleep(MS).await;
    }
    let subscribers = nodes.memory(0).subscription_count(guards[0].resource());
    assert_eq!(subscribers, 1);
    drop(guards);
    join_all(tasks).await;
    assert!(order.lock().unwrap().is_sorted(), "{order:?}");
}

#[tokio::test(start_paused = true)]
async fn waiter_survives_quorum_loss() {
    let nodes = Nodes::new(3);
    let redlock = process(&nodes, "a");
    (0..2).for_each(|node| nodes.memory(node).crash());
    let semaphore = redlock.semaphore("s", 3);
    let error = semaphore.try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    let waiting = tokio::spawn(async move { semaphore.acquire().await });
    sleep(SECOND).await;
    (0..2).for_each(|node| nodes.memory(node).restart());
    assert!(waiting.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn waiter_falls_back_to_attempts_when_reads_fail() {
    let nodes = Nodes::new(1);
    let semaphore = |owner| process(&nodes, owner).semaphore("s", 1);
    let permit = semaphore("a").acquire().await.unwrap();
    let waiting = tokio::spawn(semaphore("b").timeout(30 * SECOND).acquire());
    sleep(5 * SECOND).await;
    nodes.0[0].set_rule(|operation, _| match operation {
        RequestKind::Inspect => Fault::Hang,
        _ => Fault::None,
    });
    permit.release().await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn invalid_counts_and_names_are_rejected_before_any_request() {
    let nodes = Nodes::new(1);
    let redlock = process(&nodes, "a");
    let assert_rejected = async |name: &str, permits: usize, requested: usize, expected: &str| {
        let semaphore = redlock.semaphore(name, permits);
        let many = semaphore.acquire_many(requested).await.unwrap_err();
        let one = semaphore.acquire().await.map(drop);
        for error in [one.err().unwrap_or_else(|| many.clone()), many] {
            assert!(matches!(error, Error::Config(_)), "{error}");
            assert_eq!(error.to_string(), expected);
        }
    };
    for permits in [0, 257] {
        let message = format!("the number of permits must be between 1 and 256, got {permits}");
        assert_rejected("s", permits, permits, &message).await;
    }
    assert_rejected("", 3, 1, "the resource name must not be empty").await;
    assert_eq!(nodes.memory(0).calls().total(), 0);
    let error = redlock.semaphore("s", 3).acquire_many(4).await.unwrap_err();
    let expected = "the number of permits must be between 1 and 3, got 4";
    assert_eq!(error.to_string(), expected);
}

/// Waiting for a permit is reported as a single acquisition. Metrics would be wrong if events named
/// every permit, or if one wait counted as several calls.
#[tokio::test(start_paused = true)]
async fn observers_see_one_wait_and_only_the_acquired_permit() {
    #[derive(Debug, Default)]
    struct Log(std::sync::Mutex<Vec<String>>);
    impl Log {
        fn add(&self, text: String) {
            self.0.lock().unwrap().push(text);
        }
    }
    impl Observer for Log {
        fn event(&self, event: &Event<'_>) {
            match event.kind {
                EventKind::Acquired { .. } => self.add(format!("acquired {:?}", event.resources)),
                EventKind::Released { .. } => self.add(format!("released {:?}", event.resources)),
                EventKind::AcquireFailed { reason, .. } => self.add(format!("gave up {reason:?}")),
                EventKind::WaitStarted { .. } => self.add("waiting".into()),
                EventKind::WaitFinished { .. } => self.add("waited".into()),
                _ => {}
            }
        }
    }
    let nodes = Nodes::new(3);
    let log = Arc::new(Log::default());
    let local = builder(&nodes).observer(Arc::clone(&log)).build().unwrap();
    let remote = process(&nodes, "b");
    let mut held = remote.semaphore("s", 2).acquire_many(2).await.unwrap();
    let waiting = tokio::spawn(async move {
        let guard = local.semaphore("s", 2).acquire().await.unwrap();
        let name = guard.resource().clone();
        guard.release().await;
        name
    });
    sleep(SECOND).await;
    let first = held.remove(0);
    first.release().await;
    let name = waiting.await.unwrap();
    let expected = [
        "waiting".to_owned(),
        "waited".to_owned(),
        format!("acquired {name:?}"),
        format!("released {name:?}"),
    ];
    assert_eq!(*log.0.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn observers_see_a_wait_for_each_queued_caller() {
    let nodes = Nodes::new(1);
    let log = Arc::new(EventLog::default());
    let redlock = builder(&nodes).observer(Arc::clone(&log)).build().unwrap();
    let semaphore = redlock.semaphore("s", 1);
    let _held = semaphore.acquire().await.unwrap();
    assert_eq!(log.count("waiting"), 0);
    for _ in 0..3 {
        tokio::spawn(semaphore.acquire());
    }
    sleep(SECOND).await;
    assert_eq!(log.count("waiting"), 3);
}

#[tokio::test(start_paused = true)]
async fn semaphores_with_different_names_are_independent() {
    let redlock = redlocks::Redlock::builder()
        .nodes(MemoryNode::cluster(3))
        .build()
        .unwrap();
    let first = redlock.semaphore("a", 1).acquire().await.unwrap();
    let second = redlock
        .semaphore("b", 1)
        .timeout(Duration::ZERO)
        .acquire()
        .await
        .unwrap();
    assert!(
        redlock
            .semaphore("a", 1)
            .try_acquire()
            .await
            .unwrap()
            .is_none()
    );
    drop((first, second));
}

#[tokio::test(start_paused = true)]
async fn caller_does_not_inherit_a_cancelled_callers_settings() {
    let nodes = Nodes::new(1);
    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(20 * MS));
    let redlock = nodes.redlock();
    let acquire_as = |owner| {
        let semaphore = redlock.semaphore("s", 1);
        semaphore.configure_lock(|lock| lock.owner(owner)).acquire()
    };
    let cancelled = tokio::time::timeout(10 * MS, acquire_as("first"));
    let (first, second) = futures::join!(cancelled, acquire_as("second"));
    assert!(first.is_err());
    assert_eq!(second.unwrap().owner(), Some("second"));
}

#[tokio::test(start_paused = true)]
async fn acquire_many_replaces_a_permit_lost_while_waiting() {
    let nodes = Nodes::new(1);
    let semaphore = |owner| {
        let builder = builder(&nodes).runtime(SpinDetector::default());
        builder.owner(owner).build().unwrap().semaphore("s", 2)
    };
    let held = semaphore("a").acquire().await.unwrap();
    let limited = semaphore("b").configure_lock(|lock| lock.max_hold(5 * SECOND));
    let waiter = tokio::spawn(limited.timeout(10 * SECOND).acquire_many(2));
    sleep(7 * SECOND).await;
    drop(held);
    let permits = waiter.await.unwrap().unwrap();
    assert!(permits.len() == 2 && permits.iter().all(Guard::is_valid));
}
