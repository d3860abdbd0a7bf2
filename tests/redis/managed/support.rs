use std::time::Duration;

use redlocks::{
    Redlock,
    adapter::{Connection, FromUrl, Node},
    node::Ttl,
};
use redlocks_tests::server::{Cluster, Sentinel, Server};
use tokio::time::{Instant, sleep};

/// Longer than anything takes on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

pub(super) fn hour() -> Ttl {
    Ttl::new(Duration::from_secs(3600)).unwrap()
}

/// A node with timeouts that are long enough for a busy machine.
pub(super) fn open<C: FromUrl>(url: &str) -> Node<C> {
    patient(Node::open(url).unwrap())
}

pub(super) fn patient<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(PATIENCE).response_timeout(PATIENCE)
}

/// Locks that last for ten seconds, and whose node may take half of that to answer.
pub(super) fn redlock<C: Connection>(node: Node<C>) -> Redlock {
    Redlock::builder()
        .node(node)
        .node_timeout(Duration::from_secs(5))
        .build()
        .unwrap()
}

pub(super) fn cluster_url(cluster: &Cluster) -> String {
    format!(
        "redis-cluster://127.0.0.1:{}?node=127.0.0.1:{}",
        cluster[0].port(),
        cluster[1].port()
    )
}

/// The URL for the master of these sentinels, with this login before the host.
pub(super) fn sentinel_url(deployment: &mut Sentinel, login: &str) -> String {
    let port = deployment.sentinels()[0].port();
    format!(
        "redis-sentinel://{login}127.0.0.1:{port}?sentinelServiceName={}",
        Sentinel::NAME
    )
}

/// Whether a client waits for the release of a lock on this server.
pub(super) fn has_subscriber(server: &Server) -> bool {
    !server
        .cmd::<Vec<String>>(&["PUBSUB", "CHANNELS", "redlocks:*"])
        .unwrap()
        .is_empty()
}

pub(super) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < PATIENCE, "still waiting until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}
