//! Tests inspecting, listing and resetting locks against in-memory nodes.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt, future::join_all};
use redlock_testkit::{Fault, MemoryNode, NodeExt, RequestKind};
use redlocks::{
    Error, Guard, LossReason, Redlock, Renewal,
    admin::{KeyState, ListedLock, LockState, NodeResult},
    node::{Capability, Delivery, FailureKind, NodeError, Resource},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::Instant;

use super::{custom_node::CustomNode, event_log::EventLog};
use crate::support::{MS, Nodes, SECOND, VALIDITY};

const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

#[tokio::test(start_paused = true)]
async fn inspect_returns_holder_and_remaining_time() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(*status.state(), LockState::Free);
    assert_eq!(status.to_string(), "\"r\" is free on 3 of 3 nodes");
    assert!(!redlock.is_locked("r").await.unwrap());

    let guard = redlock.lock("r").await.unwrap();
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(status.token(), Some(guard.token()));
    // One second minus the drift allowance.
    assert_eq!(status.remaining(), Some(VALIDITY));
    let holder = status.holder().unwrap();
    assert!(
        holder
            .name()
            .unwrap()
            .ends_with(&format!("/{}", std::process::id()))
    );
    assert_eq!(
        status.to_string(),
        format!("\"r\" is held by {holder} on 3 of 3 nodes, and expires in 988ms unless renewed")
    );
    assert_eq!(status.nodes().len(), 3);
    for node in status.nodes() {
        assert!(
            matches!(node.response(), Ok(KeyState::Held { .. })),
            "{node:?}"
        );
    }
    assert!(redlock.is_locked("r").await.unwrap());
    guard.release().await;
    assert!(!redlock.is_locked("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn state_is_unknown_with_no_quorum() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    nodes.script(1, RequestKind::Inspect, DOWN);
    nodes.script(2, RequestKind::Inspect, Fault::Hang);
    let start = Instant::now();
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(start.elapsed(), 50 * MS);
    assert_eq!(*status.state(), LockState::Unknown);
    assert_eq!(
        status.to_string(),
        "the state of \"r\" is unknown: it is free on 0 and held on 1 of 3 nodes; \
         b unreachable; c timed out after 50 ms"
    );
    let failed = |node: usize| status.nodes()[node].response().unwrap_err().kind();
    assert_eq!(
        (failed(1), failed(2)),
        (FailureKind::Unreachable, FailureKind::TimedOut)
    );

    for node in 0..2 {
        nodes.script(node, RequestKind::Inspect, DOWN);
    }
    let error = redlock.is_locked("r").await.unwrap_err();
    assert!(matches!(error, Error::Undecided(_)), "{error:?}");

    // A quorum is enough, so `is_locked` doesn't wait for the unresponsive node.
    nodes.script(2, RequestKind::Inspect, Fault::Hang);
    let start = Instant::now();
    assert!(redlock.is_locked("r").await.unwrap());
    assert!(start.elapsed().is_zero());
    guard.release().await;
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_delays_inspect_only_briefly() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(10 * SECOND)
        .build()
        .unwrap();
    nodes.script(2, RequestKind::Inspect, Fault::Hang);
    let start = Instant::now();
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(start.elapsed(), 200 * MS);
    assert_eq!(
        status.to_string(),
        "\"r\" is free on 2 of 3 nodes; c timed out after 200 ms"
    );
    let failed = status.nodes()[2].response().unwrap_err();
    assert_eq!(
        (status.nodes().len(), failed.kind()),
        (3, FailureKind::TimedOut)
    );
}

#[tokio::test(start_paused = true)]
async fn reads_queued_behind_an_unresponsive_node_fail_together() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    nodes.memory(0).hang();
    let start = Instant::now();
    for result in join_all((0..100).map(|_| redlock.is_locked("r"))).await {
        assert!(matches!(result, Err(Error::Undecided(_))), "{result:?}");
    }
    assert_eq!(start.elapsed(), 50 * MS, "expected a single node timeout");
}

#[tokio::test(start_paused = true)]
async fn inspect_does_not_report_missing_queue_support_as_a_failure() {
    let nodes = Nodes::new(1);
    nodes.memory(0).disable(Capability::Queue);
    let log = Arc::new(EventLog::default());
    let redlock = nodes.builder().observer(Arc::clone(&log)).build().unwrap();
    assert_eq!(redlock.inspect("r").await.unwrap().waiting(), 0);
    assert_eq!(log.read_all(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn split_vote_is_not_reported_as_locked() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for (node, token) in [(0, "x"), (1, "y"), (2, "z")] {
        let token = redlocks::node::Token::from_bytes(token.as_bytes()).unwrap();
        let ttl = redlocks::node::Ttl::new(SECOND).unwrap();
        let name = Resource::new("r").unwrap();
        nodes
            .memory(node)
            .acquire(&name, &token, ttl)
            .await
            .unwrap();
    }
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(*status.state(), LockState::Split);
    assert!(!redlock.is_locked("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn reset_reports_removed_keys_and_notifies_waiters() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    nodes.script(2, RequestKind::Reset, DOWN);
    let other = nodes.redlock();
    let start = Instant::now();
    let waiting = tokio::spawn(async move { other.lock("r").timeout(30 * SECOND).await });
    tokio::time::sleep(100 * MS).await;

    // A separate client stands in for another process.
    let operator = nodes.redlock();
    let reset = operator.reset("r").await.unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (2, false));
    assert_eq!(
        reset.nodes()[0].response().unwrap().as_ref(),
        Some(guard.token())
    );
    assert_eq!(
        reset.nodes()[2].error().unwrap().kind(),
        FailureKind::Unreachable
    );
    let holder = redlocks::admin::Holder::from_token(guard.token(), std::time::UNIX_EPOCH);
    let held = format!("(held by {})", holder.name().unwrap());
    assert_eq!(
        reset.to_string(),
        format!("reset \"r\": removed on 2 of 3 nodes: a {held}, b {held}; c unreachable")
    );

    // Only a notification can wake the waiter this soon: its next retry is seconds away, and the
    // TTL is a minute.
    let next: Guard = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < 2 * SECOND, "{:?}", start.elapsed());
    // The old holder notices at its next renewal, long before the lock would have expired.
    let reason = guard.lost().await;
    assert_eq!(reason, LossReason::QuorumLost);
    assert!(start.elapsed() < 21 * SECOND, "{:?}", start.elapsed());
    assert!(!guard.is_valid());
    drop((guard, next));

    let noop_reset = redlock.reset("free").await.unwrap();
    assert_eq!((noop_reset.removed(), noop_reset.is_complete()), (0, true));
}

/// The node timeout leaves time for one request per holder, but not for one per removed key.
#[tokio::test(start_paused = true)]
async fn reset_of_two_holders_completes_on_high_latency_nodes() {
    let nodes = Nodes::new(5);
    nodes.occupy([1, 3], "r", SECOND).await;
    let _guard = nodes.redlock().lock("r").await.unwrap();
    for node in &nodes.0 {
        node.set_rule(|_, _| Fault::DelayRequest(20 * MS));
    }
    let reset = nodes.redlock().reset("r").await.unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (5, true), "{reset}");
}

#[tokio::test(start_paused = true)]
async fn extend_fails_after_reset() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(nodes.redlock().reset("r").await.unwrap().is_complete());
    assert!(
        guard.is_valid(),
        "the guard must stay valid until the holder contacts the nodes"
    );
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Lost {
                reason: LossReason::QuorumLost,
                ..
            }
        ),
        "{error:?}"
    );
    assert!(!guard.is_valid());
}

async fn list_locks(
    redlock: &Redlock,
    prefix: &str,
) -> (BTreeSet<(String, String)>, Vec<NodeError>) {
    partition_results(redlock.list(prefix).unwrap().collect().await)
}

fn partition_results(
    found: Vec<Result<ListedLock, NodeError>>,
) -> (BTreeSet<(String, String)>, Vec<NodeError>) {
    let mut listed = BTreeSet::new();
    let mut errors = Vec::new();
    for result in found {
        match result {
            Ok(found) => {
                let name = (found.resource().to_string(), found.label().to_owned());
                assert!(listed.insert(name), "{found:?} is listed twice");
            }
            Err(error) => errors.push(error),
        }
    }
    (listed, errors)
}

/// Acquires 100 locks under each of two prefixes.
async fn acquire_200_locks(nodes: &Nodes) -> (Redlock, Vec<Guard>) {
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .renewal(Renewal::off())
        .build()
        .unwrap();
    let mut guards = Vec::new();
    for number in 0..100 {
        for kind in ["order", "other"] {
            guards.push(redlock.lock(format!("{kind}:{number}")).await.unwrap());
        }
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    (redlock, guards)
}

#[tokio::test(start_paused = true)]
async fn list_returns_keys_and_errors_per_node() {
    let nodes = Nodes::new(3);
    let (redlock, guards) = acquire_200_locks(&nodes).await;
    let (listed, errors) = list_locks(&redlock, "order:").await;
    assert_eq!(listed.len(), 300);
    assert!(errors.is_empty());
    assert!(listed.contains(&("order:99".to_owned(), "c".to_owned())));
    assert_eq!(list_locks(&redlock, "").await.0.len(), 600);
    assert_eq!(list_locks(&redlock, "order:9").await.0.len(), 33);
    assert_eq!(list_locks(&redlock, "nothing").await.0.len(), 0);

    // One node hangs after its first page and another is down. The healthy node is unaffected.
    nodes.0[1].script(RequestKind::List, [Fault::None, Fault::Hang]);
    nodes.script(2, RequestKind::List, DOWN);
    let (listed, errors) = list_locks(&redlock, "order:").await;
    let count_on = |label: &str| listed.iter().filter(|(_, node)| node == label).count();
    assert_eq!((count_on("a"), count_on("b"), count_on("c")), (100, 8, 0));
    let messages: BTreeSet<_> = errors.iter().map(ToString::to_string).collect();
    let expected = ["b timed out after 2000 ms", "c unreachable"].map(str::to_owned);
    assert_eq!(messages, BTreeSet::from(expected));
    drop(guards);
}

#[tokio::test(start_paused = true)]
async fn list_fetches_pages_lazily() {
    let nodes = Nodes::new(3);
    let (redlock, _guards) = acquire_200_locks(&nodes).await;
    let mut list = redlock.list("").unwrap();
    for _ in 0..6 {
        list.next().await.unwrap().unwrap();
    }
    let pages: Vec<u64> = nodes
        .0
        .iter()
        .map(|node| node.inner().calls().list)
        .collect();
    assert!(pages.iter().all(|pages| *pages <= 2), "{pages:?}");
}

#[tokio::test(start_paused = true)]
async fn reset_all_removes_only_locks_with_the_prefix() {
    let nodes = Nodes::new(3);
    let (redlock, guards) = acquire_200_locks(&nodes).await;
    let tokens: BTreeSet<_> = guards.iter().map(|guard| guard.token().clone()).collect();
    let mut removed = redlock.reset_all("order:").unwrap();
    let mut found = Vec::new();
    while let Some(entry) = removed.next().await {
        found.push(entry);
    }
    assert!(
        found
            .iter()
            .flatten()
            .all(|entry| tokens.contains(entry.token().unwrap()))
    );
    let (listed, errors) = partition_results(found);
    assert_eq!((listed.len(), errors.len()), (300, 0));
    assert_eq!(nodes.count_keys(), 300);
    assert_eq!(list_locks(&redlock, "order:").await.0.len(), 0);
    assert_eq!(list_locks(&redlock, "other:").await.0.len(), 300);

    let error = redlock.reset_all("").map(drop).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("cannot reset all locks without a prefix"),
        "{error}"
    );
    assert_eq!(nodes.count_keys(), 300);
}

#[tokio::test(start_paused = true)]
async fn missing_admin_support_is_a_per_node_error() {
    let nodes = Nodes::new(2);
    let unsupported = CustomNode::new(
        "unsupported",
        MemoryNode::named("unsupported"),
        |_, response| response,
    );
    let redlock = nodes.builder().node(unsupported).build().unwrap();
    let reset = redlock.reset("r").await.unwrap();
    let errors: Vec<_> = reset.nodes().iter().filter_map(NodeResult::error).collect();
    assert_eq!(errors.len(), 1);
    assert_eq!(errors[0].kind(), FailureKind::Unsupported);
    let (_, errors) = list_locks(&redlock, "").await;
    assert_eq!((errors.len(), errors[0].label()), (1, "unsupported"));
}

#[test]
fn admin_calls_fail_without_runtime() {
    let runtime = redlock_testkit::SimRuntime::new(1);
    let redlock = Redlock::builder()
        .node(MemoryNode::new("a", runtime.to_runtime()))
        .build()
        .unwrap();
    assert!(matches!(
        redlock.list("").map(drop),
        Err(Error::NoRuntime(_))
    ));
    assert!(matches!(
        redlock.reset_all("x").map(drop),
        Err(Error::NoRuntime(_))
    ));
    let inspected = futures::executor::block_on(redlock.inspect("r"));
    assert!(matches!(inspected, Err(Error::NoRuntime(_))));
    let reset = futures::executor::block_on(redlock.reset("r"));
    assert!(matches!(reset, Err(Error::NoRuntime(_))));
}

/// A reset removes the lock even if an extension restores the key on the first nodes before the
/// reset reaches the last node.
#[tokio::test(start_paused = true)]
async fn reset_removes_lock_despite_concurrent_extensions() {
    let nodes = Nodes::new(3);
    let builder = nodes.builder().ttl(8 * SECOND).node_timeout(2 * SECOND);
    let redlock = builder.renewal(Renewal::off()).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    nodes.script(1, RequestKind::Reset, Fault::DelayRequest(500 * MS));
    nodes.script(2, RequestKind::Reset, Fault::DelayRequest(1000 * MS));
    let operator = nodes.builder().node_timeout(2 * SECOND).build().unwrap();
    let mut extended = 0;
    let extending = async {
        while guard.extend(8 * SECOND).await.is_ok() {
            extended += 1;
            tokio::time::sleep(100 * MS).await;
        }
    };
    let (reset, lost) = futures::join!(
        operator.reset("r"),
        tokio::time::timeout(3 * SECOND, extending)
    );
    let reset = reset.unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (3, true));
    assert!(lost.is_ok(), "still held after {extended} extensions");
    assert!(extended > 5 && !guard.is_valid());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 0);
}

/// A reset spares a new holder that acquires the lock before the reset has verified that the old
/// holder is gone.
#[tokio::test(start_paused = true)]
async fn reset_does_not_remove_next_holder() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(2 * SECOND)
        .build()
        .unwrap();
    let _guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    nodes.script(2, RequestKind::Reset, Fault::DelayReply(SECOND));
    let next = async {
        tokio::time::sleep(100 * MS).await;
        nodes.redlock().lock("r").ttl(60 * SECOND).await.unwrap()
    };
    let (reset, next) = futures::join!(redlock.reset("r"), next);
    assert!(reset.unwrap().is_complete());
    assert_eq!(nodes.tokens("r"), vec![Some(next.token().clone()); 3]);
}

#[tokio::test(start_paused = true)]
async fn reset_of_one_resource_invalidates_multi_lock_with_key_prefix() {
    let nodes = Nodes::new(3);
    let builder = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(50 * MS)
        .key_prefix("{app}:");
    let redlock = builder.build().unwrap();
    let guard = redlock.lock_all(["a", "b", "c"]).await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let operator = nodes.builder().key_prefix("{app}:").build().unwrap();
    assert_eq!(operator.reset("b").await.unwrap().removed(), 3);
    let start = Instant::now();
    assert_eq!(guard.lost().await, LossReason::QuorumLost);
    assert!(start.elapsed() < 21 * SECOND, "{:?}", start.elapsed());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(
        nodes.count_keys(),
        0,
        "the other resources must be released"
    );
}

#[tokio::test(start_paused = true)]
async fn without_free_keeps_key_on_slow_minority() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().node_timeout(2 * SECOND).build().unwrap();
    nodes.occupy([2], "b", 60 * SECOND).await;
    // A node that responded to the inspection is awaited, and any other has 200 ms.
    for (inspection, delay) in [(Fault::None, SECOND), (DOWN, 100 * MS)] {
        nodes.0[2].script(RequestKind::Inspect, [inspection, Fault::DelayReply(delay)]);
        assert_eq!(without_free(&redlock).await, ["b"]);
    }
}

#[tokio::test(start_paused = true)]
async fn without_free_keeps_everything_if_bulk_read_is_incomplete() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.0[2].script(RequestKind::Inspect, [Fault::None, DOWN]);
    assert_eq!(without_free(&redlock).await, ["a", "b"]);

    for node in [1, 2] {
        nodes.0[node].script(RequestKind::Inspect, [DOWN; 2]);
    }
    assert_eq!(without_free(&redlock).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn without_free_gives_unresponsive_node_only_200_ms() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().node_timeout(2 * SECOND).build().unwrap();
    nodes.0[2].script(RequestKind::Inspect, [DOWN, Fault::Hang]);
    let started = Instant::now();
    assert_eq!(without_free(&redlock).await, [""; 0]);
    assert_eq!(started.elapsed(), 200 * MS);
}

/// Inspects a lock and then filters the resources `a` and `b`, as the CLI does with permits.
async fn without_free(redlock: &Redlock) -> Vec<String> {
    let status = redlock.inspect("r").await.unwrap();
    let resources = ["a", "b"].map(|name| Resource::new(name).unwrap());
    let kept = redlock.without_free(resources.into(), &status).await;
    kept.iter().map(|name| name.as_str().to_owned()).collect()
}
