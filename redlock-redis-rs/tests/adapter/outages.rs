//! Servers that restart or hang.

use std::time::Duration;

use redlock_core::{FailureKind, LockNode};
use redlocks_tests::server::Server;

use crate::common::{PATIENCE, RETURN, node, resource, until, votes};

#[tokio::test]
async fn a_restart_changes_the_identity_of_a_server() {
    let mut server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    let before = node.info().server_id();
    server.restart().unwrap();
    until(PATIENCE, || votes(&node)).await;
    assert_ne!(node.info().server_id(), before);
}

/// The node must not reconnect: commands on a new connection could overtake those on the old one.
#[tokio::test]
async fn a_connection_survives_when_the_server_hangs_for_seconds() {
    let server = Server::start().unwrap();
    let node = node(&server).response_timeout(Duration::from_millis(100));
    until(PATIENCE, || votes(&node)).await;
    let connections = server.connections().unwrap();
    server.stop();
    let is_silent =
        async || node.inspect(&resource("r")).await.unwrap_err().kind() == FailureKind::Unreachable;
    until(PATIENCE, is_silent).await;
    server.cont();
    until(RETURN, || votes(&node)).await;
    until(PATIENCE, async || {
        server.connections().unwrap() == connections
    })
    .await;
}
