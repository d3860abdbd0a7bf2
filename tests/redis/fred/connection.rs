//! Verifies the errors that a bare `FredConnection` reports, using a real Redis server.

use std::pin::pin;

use futures::future::join;
use redlock_core::{Delivery, FailureKind};
use redlocks::{
    adapter::{ClientError, Command, Connection, FromUrl, NodeUrl, Opened},
    fred::FredConnection,
};
use redlocks_tests::{adapter::TEST_TIMEOUT, server::Server};

use crate::support::{assert_eventually, exists};

#[tokio::test]
async fn error_from_another_command_is_not_mistaken_for_refusal() {
    let server = Server::start().unwrap();
    let connection = connect(&server).await.connection;
    // `fred` passes a `CLUSTERDOWN` error to every pending command.
    let failing = Command::new("EVAL")
        .arg("return redis.error_reply('CLUSTERDOWN injected')")
        .arg("0");
    let acquire = Command::new("SET")
        .arg("r")
        .arg("mine")
        .arg("NX")
        .arg("PX")
        .arg("3600000");
    server.suspend();
    let mut replies = pin!(join(connection.send(&failing), connection.send(&acquire)));
    for _ in 0..50 {
        assert!(futures::poll!(&mut replies).is_pending());
        tokio::task::yield_now().await;
    }
    server.resume();
    let error = replies.await.1.unwrap_err();
    assert_eventually(TEST_TIMEOUT, async || exists(&server, "r")).await;
    assert!(
        matches!(
            error,
            ClientError::Failed {
                delivery: Delivery::Unknown,
                ..
            }
        ),
        "{error:?}"
    );
}

#[tokio::test]
async fn command_on_closed_connection_fails() {
    let mut server = Server::start().unwrap();
    let Opened {
        connection, closed, ..
    } = connect(&server).await;
    assert!(connection.send(&Command::new("PING")).await.is_ok());
    assert!(!connection.is_closed());
    server.kill();
    closed.await;
    assert!(connection.is_closed());
    let error = connection.send(&Command::new("PING")).await.unwrap_err();
    assert!(
        matches!(
            error,
            ClientError::Failed {
                kind: FailureKind::Closed,
                ..
            }
        ),
        "{error:?}"
    );
}

async fn connect(server: &Server) -> Opened<FredConnection> {
    let connector = FredConnection::connector(&NodeUrl::parse(&server.url()).unwrap()).unwrap();
    connector.connect(TEST_TIMEOUT).await.unwrap()
}
