//! The pool of an application opens its own sockets, so a node cannot limit their replies. If this test fails,
//! the `redis` crate has a limit now: update `PooledNode::from_pool` and `docs/security.md`.

use redlock_core::LockNode;
use redlock_testkit::server::{Answer, FakeServer, Server};

use crate::common::{Node, patient, pool, resource};

#[tokio::test]
async fn the_pool_of_an_application_accepts_a_large_reply() {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = patient(Node::from_pool("pool", pool(fake.url(), 1)));
    node.check().await.unwrap();
    let reply = format!("$2000000\r\n{}\r\n", "x".repeat(2_000_000));
    fake.answer("EVALSHA", Answer::Bytes(reply.leak().as_bytes()));
    let config = node.shared_config(&resource("r"), "config").await.unwrap();
    assert_eq!(config.len(), 2_000_000);
}
