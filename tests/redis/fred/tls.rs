//! Verifies the TLS handshake and certificate validation with `fred`, against real Redis servers.

use fred::types::config::{Config, ServerConfig};
use redlock_core::{Delivery, FailureKind, LockNode};
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{clients::fred_config, with_test_timeouts},
    server::{Options, Server},
};

use crate::support::resource;

#[tokio::test]
async fn tls_connection_to_plaintext_server_fails() {
    let secure = Options::new().tls().start().unwrap();
    let plain = Server::start().unwrap();
    let config = Config {
        server: fred_config(&plain).server,
        ..fred_config(&secure)
    };
    let node = FredNode::new(config).unwrap();
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_ne!(error.kind(), FailureKind::Other, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
}

#[tokio::test]
async fn tls_host_name_is_verified() {
    let server = Options::new().tls().start().unwrap();
    // This address reaches the same server, but isn't listed in its certificate.
    let address = ServerConfig::new_centralized("0.0.0.0", server.port());
    let node = FredNode::new(Config {
        server: address,
        ..fred_config(&server)
    })
    .unwrap();
    let error = with_test_timeouts(node).check().await.unwrap_err();
    assert!(
        error.to_string().contains("certificate: NotValidForName"),
        "{error}"
    );
    let remedy = "connect with a hostname that the certificate covers";
    assert!(error.to_string().contains(remedy), "{error}");
}
