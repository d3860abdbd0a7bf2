//! Sentinels and masters with passwords.

use std::net::TcpListener;

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, sentinel_url, with_test_timeouts},
    server::{Options, Sentinel},
};
use tokio::task::spawn_blocking;

use crate::support::{HOUR, RECOVERY_TIMEOUT, exists, grants_lock, resource, token, ttl, until};

/// Starts a master with a password, and a sentinel with another one.
async fn start_with_passwords(replicas: usize, password: Option<&str>) -> Sentinel {
    let of_sentinels = password.map_or_else(Options::new, |word| Options::new().password(word));
    let start = move || {
        Sentinel::with(
            replicas,
            1,
            &Options::new().password("m-secret"),
            &of_sentinels,
        )
    };
    spawn_blocking(start).await.unwrap().unwrap()
}

/// The node for the master of these sentinels.
fn open_master(sentinels: &[&str]) -> FredNode {
    with_test_timeouts(with_login(Sentinel::NAME, sentinels))
}

/// A node with the password of the master, and the default timeouts.
fn with_login(name: &str, sentinels: &[impl AsRef<str>]) -> FredNode {
    FredNode::open(sentinel_url(name, sentinels).replace("://", "://:m-secret@")).unwrap()
}

/// The URL of the sentinel, with another port.
fn at_port(deployment: &Sentinel, port: u16) -> String {
    let url = &deployment.urls()[0];
    let (before, _) = url.rsplit_once(':').unwrap();
    format!("{before}:{port}")
}

/// A closed port.
const NOWHERE: u16 = 1;

#[tokio::test]
async fn after_a_failover_the_new_master_votes() {
    let mut deployment = start_with_passwords(1, Some("s-secret")).await;
    // The first sentinel is unreachable.
    let node = open_master(&[&at_port(&deployment, NOWHERE), &deployment.urls()[0]]);
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert!(grants_lock(&node).await);
    assert_eq!(deployment.master().unwrap().calls("set").unwrap(), 1);
    let before = node.info().server_id();
    assert!(before.is_some());

    deployment.master_mut().unwrap().kill();
    assert!(!grants_lock(&node).await);
    let deployment = spawn_blocking(move || {
        let former = deployment.servers()[0].port();
        deployment.wait_for_promotion(former).unwrap();
        deployment
    });
    let deployment = deployment.await.unwrap();
    let replica = deployment.master().unwrap();
    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert_ne!(node.info().server_id(), before);
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert!(exists(replica, "r"));
    // A demoted master rejects the request.
    replica.cmd::<()>(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
    let error = node
        .acquire(&resource("x"), &mine, ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert!(error.to_string().contains("READONLY"), "{error}");
    // The sentinel still reports the demoted server as master, but the node checks the role
    // itself.
    let error = node
        .acquire(&resource("x"), &mine, ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(
        error.to_string().contains("the server is a replica"),
        "{error}"
    );
}

#[tokio::test]
async fn unreachable_sentinels_and_unknown_names_are_errors() {
    let deployment = start_with_passwords(0, Some("s-secret")).await;
    let sentinel = &*deployment.urls()[0];
    let node = open_master(&[sentinel]);
    assert!(grants_lock(&node).await);
    // The master needs a password.
    let anonymous =
        with_test_timeouts(FredNode::open(sentinel_url(Sentinel::NAME, &[sentinel])).unwrap());
    let error = anonymous.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    let unknown = with_test_timeouts(with_login("other", &[sentinel]));
    let alone = open_master(&[&at_port(&deployment, NOWHERE)]);
    for (node, kind) in [
        (unknown, FailureKind::Rejected),
        (alone, FailureKind::Unreachable),
    ] {
        let error = node.inspect(&resource("r")).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    }
    drop(node);
    let master = deployment.master().unwrap();
    until(TEST_TIMEOUT, || async {
        master.connections().unwrap().len() <= OF_THE_SENTINEL
    })
    .await;
}

#[tokio::test]
async fn the_master_is_found_although_a_sentinel_hangs() {
    // Accepts connections, but never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().port();
    // Without a password, the first command is a query, otherwise a login.
    for password in [None, Some("s-secret")] {
        let deployment = start_with_passwords(0, password).await;
        let urls = [
            at_port(&deployment, silent),
            deployment.urls().swap_remove(0),
        ];
        // Keep the short default timeouts, so that the node soon gives up on the silent sentinel.
        let node = with_login(Sentinel::NAME, &urls);
        until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    }
}

/// The sentinel has a connection for commands and one for messages.
const OF_THE_SENTINEL: usize = 2;
