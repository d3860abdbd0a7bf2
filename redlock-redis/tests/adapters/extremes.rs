//! Extreme settings.

use std::time::Duration;

use redlock_core::{Delivery, FailureKind, LockNode};
use redlocks_tests::server::Server;

use crate::common::{Node, open, resource, votes};

#[tokio::test]
async fn timeouts_can_have_any_duration() {
    let server = Server::start().unwrap();
    let node = Node::open(&server.url()).unwrap();
    let node = node
        .connect_timeout(Duration::MAX)
        .response_timeout(Duration::MAX);
    assert!(votes(&node).await);
}

#[tokio::test]
async fn a_missing_database_is_a_configuration_error() {
    let server = Server::start().unwrap();
    let url = server.url().replace("/0", "/16");
    let error = open(&url).inspect(&resource("r")).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Misconfigured, Delivery::NotSent)
    );
}
