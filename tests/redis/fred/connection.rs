//! `FredConnection` without a node.

use std::time::Duration;

use redlock_core::FailureKind;
use redlocks::{
    adapter::{ClientError, Command, Connection, FromUrl, NodeUrl, Opened},
    fred::FredConnection,
};
use redlocks_tests::server::Server;

#[tokio::test]
async fn a_command_after_the_end_of_the_connection_fails() {
    let mut server = Server::start().unwrap();
    let connector = FredConnection::connector(&NodeUrl::parse(&server.url()).unwrap()).unwrap();
    let Opened {
        connection, ended, ..
    } = connector.connect(Duration::from_secs(60)).await.unwrap();
    assert!(connection.send(&Command::new("PING")).await.is_ok());
    assert!(!connection.is_closed());
    server.kill();
    ended.await;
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
