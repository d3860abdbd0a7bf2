//! A shared configuration: clients with different settings do not get the lock.

use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Redlock, RedlockBuilder, Renewal,
    node::{Delivery, FailureKind, LockNode, Resource},
    settings::SharedConfig,
};

use crate::{
    custom_node::CustomNode,
    support::{MS, Nodes, SECOND},
};

fn jobs() -> Resource {
    Resource::new("jobs").unwrap()
}

/// A client of the first `count` nodes.
fn client_of(nodes: &Nodes, count: usize) -> RedlockBuilder {
    let builder = Redlock::builder().ttl(SECOND).node_timeout(50 * MS).renewal(Renewal::off());
    builder.nodes(nodes.0[..count].to_vec())
}

fn client_with(nodes: &Nodes, config: SharedConfig) -> Redlock {
    client_of(nodes, nodes.0.len()).shared_config(config).build().unwrap()
}

/// Acquires and releases a lock.
async fn lock(redlock: &Redlock) {
    redlock.lock("r").try_acquire().await.unwrap().unwrap().release().await;
    redlock.settled().await;
}

/// The numbers of `shared_config` and acquire calls on each node.
fn calls(nodes: &Nodes) -> Vec<(u64, u64)> {
    let nodes = nodes.0.iter().map(|node| node.inner().calls());
    nodes.map(|calls| (calls.shared_config, calls.acquire)).collect()
}

async fn store(nodes: &Nodes, node: usize, stored: &str) {
    nodes.memory(node).shared_config(&jobs(), stored).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_configuration_is_compared_once_per_node() {
    let nodes = Nodes::new(3);
    let config = SharedConfig::named("jobs").max_ttl(60 * SECOND).servers("one \"two\" three");
    let (first, second) = (client_with(&nodes, config.clone()), client_with(&nodes, config));
    assert_eq!(calls(&nodes), [(0, 0); 3], "building a redlock must send no requests");
    for _ in 0..3 {
        lock(&first).await;
    }
    assert_eq!(calls(&nodes), [(1, 3); 3]);
    lock(&second).await;
    assert_eq!(calls(&nodes), [(2, 4); 3]);
    for node in 0..3 {
        assert_eq!(
            nodes.memory(node).stored_config(&jobs()).unwrap(),
            r#"redlocks=1 nodes=3 max_ttl=60000ms servers="one \"two\" three""#
        );
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_shared_configuration_nothing_is_compared() {
    let nodes = Nodes::new(3);
    store(&nodes, 0, "ignored").await;
    let before = calls(&nodes)[0].0;
    lock(&nodes.redlock()).await;
    assert_eq!(calls(&nodes), [(before, 1), (0, 1), (0, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_client_with_more_nodes_is_rejected_with_the_reason() {
    let nodes = Nodes::new(5);
    let three = client_of(&nodes, 3).shared_config(SharedConfig::named("jobs")).build().unwrap();
    lock(&three).await;
    let five = client_with(&nodes, SharedConfig::named("jobs"));
    let error = five.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    for label in ["a", "b", "c"] {
        let message = format!(
            "{label} rejected the request: the shared configuration \"jobs\" is \
             [redlocks=1 nodes=3], but this client has [redlocks=1 nodes=5]"
        );
        assert!(error.to_string().contains(&message), "{error}");
    }
    for node in &error.report().unwrap().nodes()[..3] {
        let error = node.error().unwrap();
        assert_eq!((error.kind(), error.delivery()), (FailureKind::Rejected, Delivery::NotSent));
    }
    five.settled().await;
    // No acquire was sent to these three nodes, and the grants of the other two are released.
    assert_eq!(calls(&nodes)[..3], [(2, 1); 3]);
    assert_eq!(nodes.count_keys(), 0);
    // The other clients are not affected, and other names are compared separately.
    lock(&three).await;
    lock(&client_with(&nodes, SharedConfig::named("others"))).await;
}

#[tokio::test(start_paused = true)]
async fn clients_with_any_other_difference_are_rejected() {
    let nodes = Nodes::new(3);
    let minute = || SharedConfig::named("jobs").max_ttl(60 * SECOND);
    lock(&client_with(&nodes, minute())).await;
    for other in [SharedConfig::named("jobs"), minute().servers("x"), minute().max_ttl(59 * SECOND)]
    {
        let redlock = client_with(&nodes, other.clone());
        // Every kind of lock is rejected.
        for error in [
            redlock.lock("r").try_acquire().await.unwrap_err(),
            redlock.lock("r").fenced().try_acquire().await.unwrap_err(),
            redlock.lock_all(["r", "s"]).try_acquire().await.unwrap_err(),
        ] {
            assert!(matches!(error, Error::Unavailable(_)), "{other:?}: {error}");
        }
    }
    assert_eq!(calls(&nodes).iter().map(|(_, votes)| votes).sum::<u64>(), 3);
    lock(&client_with(&nodes, minute())).await;
}

#[tokio::test(start_paused = true)]
async fn a_ttl_above_the_shared_maximum_is_a_config_error() {
    let nodes = Nodes::new(3);
    let config = || SharedConfig::named("jobs").max_ttl(2 * SECOND);
    let expected = |ttl, grace| {
        format!(
            "the ttl {ttl} plus the grace {grace} is above 2s, the maximum in the shared configuration"
        )
    };
    let builder = || client_of(&nodes, 3).shared_config(config());
    let error = builder().ttl(2 * SECOND + MS).build().unwrap_err();
    assert_eq!(error.to_string(), expected("2.001s", "0ns"));
    let error = builder().grace(SECOND + MS).build().unwrap_err();
    assert_eq!(error.to_string(), expected("1s", "1.001s"));

    let redlock = builder().grace(SECOND).build().unwrap();
    let error = redlock.lock("r").ttl(SECOND + MS).try_acquire().await.unwrap_err();
    assert_eq!(error.to_string(), expected("1.001s", "1s"));
    let mut guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    let error = guard.extend(3 * SECOND).await.unwrap_err();
    assert_eq!(error.to_string(), expected("3s", "1s"));
    assert!(guard.is_valid());
    guard.release().await;

    let error =
        builder().ttl(MS / 2).shared_config(SharedConfig::named("jobs").max_ttl(MS / 2)).build();
    assert!(error.unwrap_err().to_string().starts_with("the ttl 500µs is below a millisecond"));
    let error = client_of(&nodes, 3).shared_config(SharedConfig::named("")).build().unwrap_err();
    assert_eq!(error.to_string(), "the resource has an empty name");
}

#[tokio::test(start_paused = true)]
async fn the_configuration_is_stored_again_after_a_restart() {
    let nodes = Nodes::new(3);
    let redlock = client_with(&nodes, SharedConfig::named("jobs"));
    lock(&redlock).await;
    let stored = nodes.memory(1).stored_config(&jobs());
    nodes.memory(1).crash_and_forget();
    nodes.memory(1).restart();
    assert_eq!(nodes.memory(1).stored_config(&jobs()), None);
    for _ in 0..2 {
        lock(&redlock).await;
    }
    assert_eq!(nodes.memory(1).stored_config(&jobs()), stored);
    assert_eq!(calls(&nodes), [(1, 3), (2, 3), (1, 3)]);

    // A restarted node is checked again even if it kept its data, because the client cannot tell.
    nodes.memory(2).crash();
    nodes.memory(2).restart();
    lock(&redlock).await;
    assert_eq!(calls(&nodes), [(1, 4), (2, 4), (2, 4)]);
}

#[tokio::test(start_paused = true)]
async fn a_minority_with_another_configuration_has_no_votes_until_corrected() {
    let nodes = Nodes::new(3);
    store(&nodes, 2, "redlocks=1 nodes=7").await;
    let redlock = client_with(&nodes, SharedConfig::named("jobs"));
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    redlock.settled().await;
    let has = |nodes: &Nodes| nodes.tokens("r").iter().map(Option::is_some).collect::<Vec<_>>();
    assert_eq!(has(&nodes), [true, true, false]);
    guard.release().await;

    // An operator deletes the wrong configuration. No restart is needed.
    nodes.memory(2).delete_config(&jobs());
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    redlock.settled().await;
    assert_eq!(has(&nodes), [true; 3]);
    guard.release().await;
    assert_eq!(nodes.memory(2).stored_config(&jobs()).unwrap(), "redlocks=1 nodes=3");
}

#[tokio::test(start_paused = true)]
async fn a_majority_with_another_configuration_prevents_locks_until_corrected() {
    let nodes = Nodes::new(3);
    for node in 0..2 {
        store(&nodes, node, "redlocks=1 nodes=7").await;
    }
    let redlock = client_with(&nodes, SharedConfig::named("jobs"));
    let error = redlock.lock("r").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    nodes.assert_clean(&redlock).await;
    for node in 0..2 {
        nodes.memory(node).delete_config(&jobs());
    }
    lock(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_comparison_counts_as_a_failed_node() {
    let nodes = Nodes::new(3);
    let redlock = client_with(&nodes, SharedConfig::named("jobs"));
    nodes.script(0, RequestKind::SharedConfig, Fault::LoseReply);
    lock(&redlock).await;
    // The failed comparison is repeated.
    lock(&redlock).await;
    assert_eq!(calls(&nodes), [(2, 1), (1, 2), (1, 2)]);

    let redlock = client_with(&nodes, SharedConfig::named("jobs"));
    nodes.script(0, RequestKind::SharedConfig, Fault::Hang);
    nodes.script(1, RequestKind::SharedConfig, Fault::LoseRequest);
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(error.to_string().contains("a timed out after 50 ms"), "{error}");
    assert!(error.to_string().contains("b closed the connection"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_client_with_another_configuration_cannot_adopt_a_lease() {
    let nodes = Nodes::new(3);
    let first = client_with(&nodes, SharedConfig::named("jobs"));
    let lease = first.lock("r").try_acquire().await.unwrap().unwrap().into_lease();
    first.settled().await;
    let other = client_with(&nodes, SharedConfig::named("jobs").servers("x"));
    let error = other.adopt(&lease).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    other.settled().await;
    assert!(first.adopt(&lease).await.unwrap().is_valid());
    // The other client can still release the lease.
    assert!(other.release(&lease).await.is_released());
}

#[tokio::test(start_paused = true)]
async fn every_node_must_support_a_shared_configuration() {
    let nodes = Nodes::new(2);
    let builder = || nodes.builder().node(CustomNode::new("u", nodes.memory(0).clone(), |_, a| a));
    let error = builder().shared_config(SharedConfig::named("jobs")).build().unwrap_err();
    assert_eq!(error.to_string(), "u does not support a shared configuration");
    builder().build().unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_key_prefix_applies_to_the_name_of_the_configuration() {
    let nodes = Nodes::new(3);
    lock(&client_with(&nodes, SharedConfig::named("jobs"))).await;
    let app = client_of(&nodes, 3).key_prefix("app:");
    let app = app.shared_config(SharedConfig::named("jobs").servers("x")).build().unwrap();
    lock(&app).await;
    let stored = nodes.memory(0).stored_config(&Resource::new("app:jobs").unwrap());
    assert_eq!(stored.unwrap(), "redlocks=1 nodes=3 servers=\"x\"");
}
