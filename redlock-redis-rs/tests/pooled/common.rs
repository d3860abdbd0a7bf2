//! Helpers for tests on real servers.

#[path = "../../../redlock-redis/tests/adapters/helpers.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod helpers;

use futures::StreamExt;
pub(crate) use helpers::*;
use redlock_core::LockNode;
pub(crate) use redlock_redis_rs::PooledNode as Node;
use redlock_redis_rs::{
    deadpool_redis::{Manager, Pool},
    redis::{AsyncConnectionConfig, IntoConnectionInfo},
};
use redlock_testkit::server::Server;

/// A node that trusts the certificate of the server.
pub(crate) fn node(server: &Server) -> Node {
    match server.certificate() {
        #[cfg(feature = "tls")]
        Some(path) => {
            use redlock_redis_rs::redis::{Client, TlsCertificates};

            let root_cert = Some(std::fs::read(path).unwrap());
            let certificates = TlsCertificates { client_tls: None, root_cert };
            let client = Client::build_with_tls(server.url(), certificates).unwrap();
            patient(Node::from_pool("tls", pool(client.get_connection_info().clone(), 4)))
        }
        _ => open(&server.url()),
    }
}

/// A node with timeouts that are long enough for a busy machine.
pub(crate) fn open(url: &str) -> Node {
    patient(Node::open(url).unwrap())
}

pub(crate) fn patient(node: Node) -> Node {
    node.connect_timeout(PATIENCE).response_timeout(PATIENCE)
}

/// Checks that subscriptions end when the server hangs, even if the node sends no request.
pub(crate) async fn ends_when_the_server_hangs(node: &Node, server: &Server) {
    let mut notifications = node.subscribe(&resource("r")).await.unwrap();
    server.stop();
    // With time paused, the idle runtime skips straight to each timeout.
    tokio::time::pause();
    assert_eq!(notifications.next().await, None);
    tokio::time::resume();
    server.cont();
}

/// A pool without timeouts.
pub(crate) fn pool(server: impl IntoConnectionInfo, size: usize) -> Pool {
    let config =
        AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    Pool::builder(Manager::new_with_config(server, config).unwrap()).max_size(size).build().unwrap()
}
