//! `rediss://`, with certificates that are created for the test.

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode};
use redlock_fred::{
    FredNode,
    fred::types::config::{Config, ServerConfig},
};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Server};
use tokio::time::timeout;

use crate::common::{PATIENCE, RETURN, node, open, patient, resource, settings, until, votes};

#[tokio::test]
async fn an_untrusted_certificate_is_an_error() {
    let server = Options::new().tls().start().unwrap();
    let error = open(&server.url())
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error.to_string().contains("invalid peer certificate"),
        "{error}"
    );
}

#[tokio::test]
async fn a_node_with_tls_votes_and_receives_notifications_also_after_a_restart() {
    let mut server = Options::new().tls().start().unwrap();
    let node = node(&server);
    assert_eq!(node.label(), format!("127.0.0.1:{}", server.port()));
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert!(votes(&node).await);
    assert!(node.info().server_id().is_some());
    let name = resource("r");
    let mut notifications = node.subscribe(&name).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
    server.restart().unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_none()
    );
    until(RETURN, || votes(&node)).await;
    until(RETURN, || async { node.subscribe(&name).await.is_ok() }).await;
}

#[tokio::test]
async fn a_server_without_tls_is_unreachable_through_tls() {
    let (secure, plain) = (
        Options::new().tls().start().unwrap(),
        Server::start().unwrap(),
    );
    let config = Config {
        server: settings(&plain).server,
        ..settings(&secure)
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
        ..settings(&server)
    })
    .unwrap();
    let error = patient(node).check().await.unwrap_err();
    assert!(
        error.to_string().contains("certificate: NotValidForName"),
        "{error}"
    );
}
