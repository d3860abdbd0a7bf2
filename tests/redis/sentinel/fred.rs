//! Verifies master discovery, authentication and failover with `fred` against a real Sentinel
//! deployment.

use std::net::TcpListener;

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, sentinel_url, with_test_timeouts},
    server::{Options, Sentinel},
};
use tokio::task::spawn_blocking;

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, exists, grants_lock, resource, token, ttl,
};

/// Starts a password-protected master and one sentinel, which requires `password` if given.
async fn start_with_passwords(replicas: usize, password: Option<&str>) -> Sentinel {
    let sentinel_options =
        password.map_or_else(Options::new, |secret| Options::new().password(secret));
    let start = move || {
        Sentinel::with(
            replicas,
            1,
            &Options::new().password("m-secret"),
            &sentinel_options,
        )
    };
    spawn_blocking(start).await.unwrap().unwrap()
}

/// Opens a node that discovers its master through `sentinels`.
fn open_master(sentinels: &[&str]) -> FredNode {
    with_test_timeouts(open_with_credentials(Sentinel::NAME, sentinels))
}

/// Opens a node with the master's password and the default timeouts.
fn open_with_credentials(name: &str, sentinels: &[impl AsRef<str>]) -> FredNode {
    FredNode::open(sentinel_url(name, sentinels).replace("://", "://:m-secret@")).unwrap()
}

/// Returns the sentinel's URL with its port replaced by `port`.
fn at_port(deployment: &Sentinel, port: u16) -> String {
    let url = &deployment.urls()[0];
    let (before, _) = url.rsplit_once(':').unwrap();
    format!("{before}:{port}")
}

/// A port that nothing listens on.
const CLOSED_PORT: u16 = 1;

#[tokio::test]
async fn new_master_votes_after_failover() {
    let mut deployment = start_with_passwords(1, Some("s-secret")).await;
    // The first sentinel is unreachable.
    let node = open_master(&[&at_port(&deployment, CLOSED_PORT), &deployment.urls()[0]]);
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
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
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
async fn missing_password_unknown_name_and_unreachable_sentinel_are_errors() {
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
    let unknown = with_test_timeouts(open_with_credentials("other", &[sentinel]));
    let unreachable = open_master(&[&at_port(&deployment, CLOSED_PORT)]);
    for (node, kind) in [
        (unknown, FailureKind::Rejected),
        (unreachable, FailureKind::Unreachable),
    ] {
        let error = node.inspect(&resource("r")).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    }
    drop(node);
    let master = deployment.master().unwrap();
    assert_eventually(TEST_TIMEOUT, || async {
        master.connections().unwrap().len() <= SENTINEL_CONNECTIONS
    })
    .await;
}

#[tokio::test]
async fn master_discovery_tolerates_unresponsive_sentinel() {
    // This listener accepts connections but never responds.
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let unresponsive = unresponsive.local_addr().unwrap().port();
    // With a password the client hangs on authentication, and without one it hangs on the query.
    for password in [None, Some("s-secret")] {
        let deployment = start_with_passwords(0, password).await;
        let urls = [
            at_port(&deployment, unresponsive),
            deployment.urls().swap_remove(0),
        ];
        // Keep the short default timeouts so that the node gives up on the first sentinel quickly.
        let node = open_with_credentials(Sentinel::NAME, &urls);
        assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    }
}

/// A sentinel keeps two connections to the master: one for commands and one for pub/sub.
const SENTINEL_CONNECTIONS: usize = 2;
