//! The checks of certificates by `fred`.

use fred::types::config::{Config, ServerConfig};
use redlock_core::{Delivery, FailureKind, LockNode};
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{clients::fred_config, with_test_timeouts},
    server::{Options, Server},
};

use crate::support::resource;

#[tokio::test]
async fn a_server_without_tls_is_unreachable_through_tls() {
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
async fn the_name_of_the_server_is_verified() {
    let server = Options::new().tls().start().unwrap();
    // This is the same server, but its certificate does not have this address.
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
}
