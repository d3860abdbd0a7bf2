//! A server that sends replies without a request.

use redlock_testkit::server::{Answer, FakeServer, Server};

use crate::common::{PATIENCE, open, until, votes};

#[tokio::test]
async fn a_server_that_sends_replies_without_a_request_is_disconnected() {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = open(&fake.url());
    // The fake server has one connection to the real one for each of its clients.
    let is_connected = || server.cmd::<String>(&["CLIENT", "LIST"]).unwrap().contains("cmd=set ");
    assert!(votes(&node).await && is_connected());
    fake.answer("SET", Answer::Flood);
    votes(&node).await;
    until(PATIENCE, || async { !is_connected() }).await;
}
