//! Verifies, against in-memory nodes, that events name every resource and failed node, and never
//! report a lock that wasn't held.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt, future::join};
use redlock_testkit::{Fault, MemoryCache, RequestKind};
use redlocks::{
    Redlock, RedlockBuilder, Renewal, Retry,
    cache::ComputeError,
    node::{Delivery, FailureKind},
    observe::Observer,
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::event_log::EventLog;
use crate::support::{MS, Nodes, SECOND};

const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

fn observed_client(builder: RedlockBuilder) -> (Redlock, Arc<EventLog>) {
    let log = Arc::<EventLog>::default();
    let observer: Arc<dyn Observer> = Arc::<EventLog>::clone(&log);
    let builder = builder
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .renewal(Renewal::off());
    (builder.observer(observer).build().unwrap(), log)
}

#[tokio::test(start_paused = true)]
async fn events_contain_all_resources() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    nodes.script(2, RequestKind::Acquire, DOWN);
    redlock
        .lock_all(["first", "second", "third"])
        .await
        .unwrap()
        .release()
        .await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let events = log.debug_output();
    assert_eq!(events.len(), 5, "{events:?}");
    for event in events {
        for name in ["\"first\"", "\"second\"", "\"third\""] {
            assert!(event.contains(name), "{event}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_server_error_emits_no_acquired_event() {
    let (redlock, log) = observed_client(super::config_errors::with_alias());
    redlock.lock("r").await.unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(
        log.read(),
        ["attempted 1 granted", "gave up unusable after 1 in 0ns"]
    );
    assert_eq!(log.gauges(), (0, 0));

    let nodes = Nodes::new(1);
    let lease = nodes.redlock().lock("r").await.unwrap().into_lease();
    redlock.adopt(&lease).await.unwrap_err();
    assert_eq!(log.read(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn fencing_regression_emits_no_acquired_event() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    redlock.lock("r").fenced().await.unwrap().release().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    log.read();
    for node in 0..3 {
        nodes.memory(node).clear_counter(&"r".try_into().unwrap());
        nodes.memory(node).step_clock_back(40 * 24 * 3600 * SECOND);
    }
    redlock
        .lock("r")
        .fenced()
        .retry(Retry::none())
        .await
        .unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let events = log.read();
    assert!(
        events
            .iter()
            .all(|line| !line.starts_with("acquired") && !line.starts_with("released"))
    );
    assert_eq!(
        events.last().unwrap(),
        "gave up fence_regression after 1 in 0ns",
        "{events:?}"
    );
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn key_restored_after_into_lease_emits_no_event() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(0).evict(guard.resource());
    nodes.script(0, RequestKind::Acquire, Fault::DelayRequest(10 * MS));
    guard.extend(SECOND).await.unwrap();
    let _lease = guard.into_lease();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 3);
    assert_eq!(log.count("restored"), 0);
}

#[tokio::test(start_paused = true)]
async fn key_is_only_reported_as_restored_if_the_node_grants_it() {
    for (fault, events) in [(Fault::None, 1), (Fault::Refuse, 0), (DOWN, 0)] {
        let nodes = Nodes::new(3);
        let (redlock, log) = observed_client(nodes.builder());
        let guard = redlock.lock("r").await.unwrap();
        nodes.memory(0).evict(guard.resource());
        nodes.script(0, RequestKind::Acquire, fault);
        guard.extend(SECOND).await.unwrap();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(log.count("restored"), events, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn admin_requests_report_failed_nodes() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    let holder = nodes.redlock();
    let guard = holder.lock("order:1").await.unwrap();
    assert!(holder.flush(FLUSH_TIMEOUT).await);
    let failed = ["failed b Unreachable", "failed c TimedOut"].map(str::to_owned);
    let events = || log.read().into_iter().collect::<BTreeSet<_>>();

    for operation in [RequestKind::Inspect, RequestKind::List, RequestKind::Reset] {
        nodes.script(1, operation, DOWN);
        nodes.script(2, operation, Fault::Hang);
        match operation {
            RequestKind::Inspect => drop(redlock.inspect("order:1").await.unwrap()),
            RequestKind::List => drop(redlock.list("").unwrap().collect::<Vec<_>>().await),
            _ => drop(redlock.reset("order:2").await.unwrap()),
        }
        assert_eq!(events(), BTreeSet::from(failed.clone()), "{operation:?}");
    }
    nodes.script(1, RequestKind::List, DOWN);
    nodes.script(2, RequestKind::Release, Fault::Hang);
    drop(
        redlock
            .reset_all("order:")
            .unwrap()
            .collect::<Vec<_>>()
            .await,
    );
    assert_eq!(events(), BTreeSet::from(failed));
    // A node isn't reported if the call completes without needing its response.
    nodes.script(2, RequestKind::Inspect, Fault::Hang);
    assert!(!redlock.is_locked("order:1").await.unwrap());
    assert_eq!(events(), BTreeSet::new());
    drop(guard);
}

/// The resource that `get_or_compute` locks for the cache key `k`.
const RESOURCE: &str = "k#redlocks:compute";

async fn compute(redlock: &Redlock, cache: &MemoryCache) -> Result<String, ComputeError<()>> {
    let request = redlock
        .get_or_compute(cache, "k", 60 * SECOND)
        .timeout(20 * SECOND);
    let request = request.configure_lock(|lock| lock.retry(Retry::none()));
    request.run(async || Ok("value".to_owned())).await
}

#[tokio::test(start_paused = true)]
async fn get_or_compute_reports_one_wait_with_many_attempts() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    let cache = MemoryCache::on_tokio();
    nodes.occupy(0..3, RESOURCE, 5 * SECOND).await;
    assert_eq!(compute(&redlock, &cache).await.unwrap(), "value");
    let events = log.read();
    let count = |start: &str| events.iter().filter(|line| line.starts_with(start)).count();
    assert_eq!(
        (count("waiting"), count("acquired"), count("gave up")),
        (1, 1, 0),
        "{events:?}"
    );
    assert!(count("attempted") > 1, "{events:?}");
}

/// The waiter retries every five seconds and must detect the outage by its next attempt.
#[tokio::test(start_paused = true)]
async fn get_or_compute_waiter_detects_quorum_loss() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(nodes.builder());
    let cache = MemoryCache::on_tokio();
    nodes.occupy(0..3, RESOURCE, 60 * SECOND).await;
    log.read();
    let start = Instant::now();
    let outage = async {
        sleep(2200 * MS).await;
        nodes.memory(0).hang();
        nodes.memory(1).hang();
    };
    let (result, ()) = join(compute(&redlock, &cache), outage).await;
    assert!(matches!(result, Err(ComputeError::Lock(_))), "{result:?}");
    assert!(start.elapsed() < 6 * SECOND, "{:?}", start.elapsed());
    assert_eq!((log.count("waiting"), log.count("gave up")), (1, 1));
}
