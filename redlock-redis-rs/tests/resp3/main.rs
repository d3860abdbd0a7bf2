//! The contract of `RedisNode` and its notifications over RESP3.
#![allow(clippy::unwrap_used, reason = "a panic in a test is the failure")]

#[path = "../common/mod.rs"]
mod common;
#[path = "../adapter/contract.rs"]
mod contract;
#[path = "../../../redlock-redis/tests/adapters"]
mod every_adapter {
    mod notifications;
}
#[path = "../adapter/notifications.rs"]
mod notifications;

use common::{node, votes};
use redlocks_tests::server::Server;

#[tokio::test]
async fn these_tests_use_resp3() {
    let server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    let own = clients
        .lines()
        .find(|line| !line.contains("cmd=client"))
        .unwrap();
    assert!(own.contains("resp=3"), "{own}");
}
