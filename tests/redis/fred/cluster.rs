//! Sentinels and clusters.

use std::net::TcpListener;

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_fred::{
    FredNode,
    fred::types::config::{Config, ServerConfig},
};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    assert_in_time,
    server::{Cluster, Options, Sentinel},
};
use tokio::{task::spawn_blocking, time::timeout};

use crate::common::{
    HOUR, PATIENCE, RETURN, exists, patient, resource, token, ttl, until, votes,
    without_long_pauses,
};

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
    patient(FredNode::sentinel_with(Sentinel::NAME, sentinels, MASTER).unwrap())
}

/// The URL of the sentinel, with another port.
fn at_port(deployment: &Sentinel, port: u16) -> String {
    let url = &deployment.urls()[0];
    let (before, _) = url.rsplit_once(':').unwrap();
    format!("{before}:{port}")
}

/// A closed port.
const NOWHERE: u16 = 1;

#[test]
fn after_a_failover_the_new_master_votes() {
    without_long_pauses(async || {
        let mut deployment = start_with_passwords(1, Some("s-secret")).await;
        // The first sentinel is unreachable.
        let node = open_master(&[&at_port(&deployment, NOWHERE), &deployment.urls()[0]]);
        assert_sentinel_answers_in_time(&node).await;
        assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
        assert!(votes(&node).await);
        assert_eq!(deployment.master().unwrap().calls("set").unwrap(), 1);
        let before = node.info().server_id();
        assert!(before.is_some());

        deployment.master_mut().unwrap().kill();
        assert!(!votes(&node).await);
        let deployment = spawn_blocking(move || {
            let former = deployment.servers()[0].port();
            deployment.wait_for_promotion(former).unwrap();
            deployment
        });
        let deployment = deployment.await.unwrap();
        let replica = deployment.master().unwrap();
        until(2 * RETURN, || votes(&node)).await;
        assert_ne!(node.info().server_id(), before);
        let (name, mine) = (resource("r"), token("mine"));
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
        assert_in_time!(error.kind() != FailureKind::Unreachable, "{error}");
        assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        assert!(error.to_string().contains("it is a replica"), "{error}");
    });
}

#[test]
fn unreachable_sentinels_and_unknown_names_are_errors() {
    without_long_pauses(async || {
        let deployment = start_with_passwords(0, Some("s-secret")).await;
        let sentinel = &*deployment.urls()[0];
        let node = open_master(&[sentinel]);
        assert_sentinel_answers_in_time(&node).await;
        assert!(votes(&node).await);
        // The master needs a password.
        let anonymous = patient(FredNode::sentinel(Sentinel::NAME, [sentinel]).unwrap());
        let error = anonymous.inspect(&resource("r")).await.unwrap_err();
        assert_in_time!(error.kind() != FailureKind::Unreachable, "{error}");
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
        let unknown = patient(FredNode::sentinel_with("other", [sentinel], MASTER).unwrap());
        assert_sentinel_answers_in_time(&unknown).await;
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
        until(PATIENCE, || async {
            master.connections().unwrap().len() <= OF_THE_SENTINEL
        })
        .await;
    });
}

#[tokio::test]
async fn a_sentinel_that_hangs_does_not_delay_the_others() {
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
        let node = FredNode::sentinel_with(Sentinel::NAME, &urls, MASTER).unwrap();
        // Allow time for a pause and a second attempt.
        until(2 * RETURN, || votes(&node)).await;
    }
}

#[tokio::test]
async fn a_cluster_is_one_node_for_all_its_masters() {
    let mut servers = Cluster::start().unwrap();
    let node = patient(FredNode::cluster([servers[0].url()]).unwrap());
    assert_eq!(
        node.label(),
        format!("cluster:127.0.0.1:{}", servers[0].port())
    );
    let mine = token("mine");
    for number in 0..50 {
        let name = resource(&format!("r{number}"));
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    }
    for server in servers.iter() {
        assert!(server.calls("set").unwrap() > 0, "a server was not used");
        assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
    }
    assert_eq!(
        servers
            .iter()
            .map(|server| server.calls("set").unwrap())
            .sum::<u64>(),
        100
    );
    assert_eq!(node.info().server_id(), None);

    // The node follows a slot that moves.
    let name = resource("moved");
    let slot = servers.slot("moved").unwrap();
    let target = (servers.owner(slot).unwrap() + 1) % 3;
    servers.move_slot(slot, target).unwrap();
    until(PATIENCE, || async {
        node.acquire(&name, &mine, ttl(HOUR)).await.is_ok()
    })
    .await;
    assert!(exists(&servers[target], "moved"));
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

    // The cluster votes only while all masters answer.
    drop(node);
    // Keep the short default timeouts, so that the node soon gives up on the suspended master.
    let node = FredNode::cluster([servers[0].url()]).unwrap();
    until(PATIENCE, || votes_everywhere(&node)).await;
    servers[2].stop();
    assert!(!votes_everywhere(&node).await);
    servers[2].cont();
    until(PATIENCE, || votes_everywhere(&node)).await;
    servers[2].kill();
    until(PATIENCE, || async { !votes(&node).await }).await;
    drop(node);
    for server in &servers[..2] {
        until(PATIENCE, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn releases_on_all_masters_of_a_cluster_are_received() {
    let mut servers = Cluster::start().unwrap();
    let server = ServerConfig::new_clustered(vec![("127.0.0.1", servers[0].port())]);
    let nodes = [
        FredNode::cluster([servers[0].url()]).unwrap(),
        FredNode::cluster([format!("{}?protocol=resp3", servers[1].url())]).unwrap(),
        FredNode::new(Config {
            server,
            ..Config::default()
        })
        .unwrap(),
    ]
    .map(patient);
    let mine = token("mine");
    for (receiver, sender) in [(0, 1), (1, 2), (2, 0), (2, 2)] {
        let (receiver, sender): (&FredNode, &FredNode) = (&nodes[receiver], &nodes[sender]);
        for number in 0..20 {
            let name = resource(&format!("r{number}"));
            let mut notifications = receiver.subscribe(&name).await.unwrap();
            assert_eq!(
                sender.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                Vote::granted()
            );
            let reply = sender.release_and_notify(&name, &mine).await;
            assert_eq!(reply.unwrap(), Vote::granted());
            let notification = timeout(PATIENCE, notifications.next())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(notification.next, None);
        }
    }
    for server in servers.iter() {
        assert!(
            server.calls("evalsha").unwrap() > 0,
            "a server was not used"
        );
    }
    // Subscriptions end when any of the servers dies.
    let mut notifications = nodes[0].subscribe(&resource("r")).await.unwrap();
    servers[2].kill();
    assert_eq!(timeout(PATIENCE, notifications.next()).await.unwrap(), None);
}

async fn votes_everywhere(node: &FredNode) -> bool {
    // The names are random. With this many, each master gets one.
    for _ in 0..60 {
        if !votes(node).await {
            return false;
        }
    }
    true
}

const MASTER: &str = "redis://:m-secret@master";
/// The sentinel has a connection for commands and one for messages.
const OF_THE_SENTINEL: usize = 2;

/// Sends a first request, for which a sentinel must answer within 500 ms.
async fn assert_sentinel_answers_in_time(node: &impl LockNode) {
    let failure = node
        .inspect(&resource("r"))
        .await
        .err()
        .map(|error| error.kind());
    let is_late = matches!(
        failure,
        Some(FailureKind::Unreachable | FailureKind::TimedOut)
    );
    assert_in_time!(!is_late, "{failure:?}");
}
