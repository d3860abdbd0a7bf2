//! Helpers for tests on real servers.
#![allow(dead_code, reason = "no test crate uses all of them")]

#[path = "../../../redlock-redis/tests/adapters/helpers.rs"]
mod helpers;

use futures::StreamExt;
pub(crate) use helpers::*;
use redlock_core::LockNode;
pub(crate) use redlock_redis_rs::RedisNode as Node;
#[cfg(feature = "tls-ring")]
use redlock_redis_rs::redis::TlsCertificates;
use redlock_redis_rs::redis::{
    AsyncConnectionConfig, Client, IntoConnectionInfo, aio::MultiplexedConnection,
};
use redlocks_tests::server::Server;

/// A node that trusts the server's certificate and uses the RESP version under test.
pub(crate) fn node(server: &Server) -> Node {
    let protocol = if module_path!().starts_with("resp3") {
        "resp3"
    } else {
        "resp2"
    };
    match server.certificate() {
        Some(_) => patient(Node::new(client(server)).unwrap()),
        None => open(&format!("{}?protocol={protocol}", server.url())),
    }
}

/// A client that trusts the certificate of the server.
pub(crate) fn client(server: &Server) -> Client {
    match server.certificate() {
        #[cfg(feature = "tls-ring")]
        Some(path) => {
            install_crypto_provider();
            let root_cert = Some(std::fs::read(path).unwrap());
            let certificates = TlsCertificates {
                client_tls: None,
                root_cert,
            };
            Client::build_with_tls(server.url(), certificates).unwrap()
        }
        _ => Client::open(server.url()).unwrap(),
    }
}

/// A connection without timeouts.
pub(crate) async fn multiplexed(server: &Server) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    client(server)
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap()
}

/// A node with timeouts that are long enough for a busy machine.
pub(crate) fn open(url: &str) -> Node {
    install_crypto_provider();
    patient(Node::open(url).unwrap())
}

pub(crate) fn patient(node: Node) -> Node {
    node.connect_timeout(PATIENCE).response_timeout(PATIENCE)
}

/// A node that is created from a client of the `redis` crate, with this password.
pub(crate) fn configured(server: &Server, password: &str) -> Node {
    let info = format!("redis://127.0.0.1:{}", server.port())
        .into_connection_info()
        .unwrap();
    let settings = info.redis_settings().clone().set_password(password);
    patient(Node::new(Client::open(info.set_redis_settings(settings)).unwrap()).unwrap())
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
