//! How a node interprets replies that are hard to provoke from a real server.

use std::time::Duration;

use redlock_core::{Delivery, FailureKind, Fence, NodeError, Vote};
use redlock_testkit::NodeExt;
use redlocks::adapter::Durability;
use redlocks_tests::{
    Adapter,
    adapter::AnyNode,
    each_adapter,
    server::{FakeReply, FakeServer, Server},
};

use crate::support::{HOUR, grants_lock, resource, token, ttl};

const NIL: FakeReply = FakeReply::Bytes(b"$-1\r\n");

/// A fake server, and a node that has finished its handshake with it.
async fn connect(adapter: Adapter, server: &Server) -> (FakeServer, AnyNode) {
    let fake = FakeServer::start(server).unwrap();
    let node = adapter.open(&fake.url());
    assert!(grants_lock(&node).await);
    (fake, node)
}

async fn acquire(node: &AnyNode) -> Result<Vote, NodeError> {
    node.acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
}

each_adapter!(a_key_that_expires_right_after_a_refusal_has_no_time_left);
async fn a_key_that_expires_right_after_a_refusal_has_no_time_left(adapter: Adapter) {
    let server = Server::start().unwrap();
    let (fake, node) = connect(adapter, &server).await;
    fake.set_reply("SET", NIL);
    assert_eq!(
        acquire(&node).await.unwrap(),
        Vote::held_by_another(Some(Duration::ZERO))
    );
}

each_adapter!(an_acquire_has_an_unknown_outcome_if_the_holder_cannot_be_read);
/// The key may contain this client's token, so the clean-up must not skip the node.
async fn an_acquire_has_an_unknown_outcome_if_the_holder_cannot_be_read(adapter: Adapter) {
    let server = Server::start().unwrap();
    let (fake, node) = connect(adapter, &server).await;
    fake.set_reply("SET", NIL);
    fake.set_reply("EVALSHA", FakeReply::Bytes(b"-WRONGTYPE not a string\r\n"));
    assert_eq!(
        acquire(&node).await.unwrap_err().delivery(),
        Delivery::Refused
    );
    fake.set_reply("EVALSHA", FakeReply::Bytes(b"-NOPERM no permission\r\n"));
    assert_eq!(
        acquire(&node).await.unwrap_err().delivery(),
        Delivery::Unknown
    );
}

each_adapter!(a_script_that_is_still_missing_after_it_was_sent_is_an_error);
async fn a_script_that_is_still_missing_after_it_was_sent_is_an_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let (fake, node) = connect(adapter, &server).await;
    server.flush_scripts().unwrap();
    let before = server.calls("evalsha").unwrap();
    fake.set_reply(
        "EVAL",
        FakeReply::Bytes(b"-NOSCRIPT no matching script\r\n"),
    );
    let error = node
        .release(&resource("r"), &token("mine"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert_eq!(server.calls("evalsha").unwrap(), before + 1);
}

each_adapter!(a_reply_of_the_wrong_type_is_a_protocol_error);
async fn a_reply_of_the_wrong_type_is_a_protocol_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    for reply in [":1\r\n", "$3\r\nyes\r\n", "*1\r\n:1\r\n"] {
        let (fake, node) = connect(adapter, &server).await;
        fake.set_reply("SET", FakeReply::Bytes(reply.as_bytes()));
        let error = acquire(&node).await.unwrap_err();
        assert_eq!(
            (error.kind(), error.delivery()),
            (FailureKind::Protocol, Delivery::Unknown)
        );
    }
}

each_adapter!(an_incomplete_reply_to_a_fenced_acquire_is_a_protocol_error);
async fn an_incomplete_reply_to_a_fenced_acquire_is_a_protocol_error(adapter: Adapter) {
    let server = Server::start().unwrap();
    let name = resource("r");
    let mine = token("mine");
    for reply in [
        "*1\r\n$7\r\nGRANTED\r\n",
        "*2\r\n$4\r\nHELD\r\n:9\r\n",
        "*2\r\n$11\r\nQUARANTINED\r\n:0\r\n",
    ] {
        let (fake, node) = connect(adapter, &server).await;
        fake.set_reply("EVALSHA", FakeReply::ScriptResult(reply.as_bytes()));
        let vote = node
            .acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
            .await;
        assert_eq!(vote.unwrap_err().kind(), FailureKind::Protocol, "{reply:?}");
    }
}

each_adapter!(a_written_grant_needs_the_disks_of_the_master_and_of_enough_replicas);
async fn a_written_grant_needs_the_disks_of_the_master_and_of_enough_replicas(adapter: Adapter) {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = adapter
        .open(&fake.url())
        .durable(Durability::persisted(2, Duration::from_secs(1)))
        .unwrap();
    for (reply, expected) in [
        ("*2\r\n:1\r\n:2\r\n", Ok(Vote::granted())),
        ("*2\r\n:1\r\n:3\r\n", Ok(Vote::granted())),
        ("*2\r\n:0\r\n:2\r\n", Err(Delivery::Unknown)),
        ("*2\r\n:1\r\n:1\r\n", Err(Delivery::Unknown)),
    ] {
        fake.set_reply("WAITAOF", FakeReply::Bytes(reply.as_bytes()));
        assert_eq!(
            acquire(&node).await.map_err(|error| error.delivery()),
            expected,
            "{reply:?}"
        );
    }
}
