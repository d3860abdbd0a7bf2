//! Verifies how a node interprets unusual replies, using a fake server to inject the ones that are
//! hard to get from real Redis.

use std::time::Duration;

use redlock_core::{Delivery, FailureKind, Fence, NodeError, Vote};
use redlock_testkit::NodeExt;
use redlocks::adapter::Durability;
use redlocks_tests::{
    Adapter,
    adapter::AnyNode,
    each_adapter,
    server::{FakeReply, FakeServer, Options, Server},
};

use crate::support::{HOUR, grants_lock, resource, token, ttl};

const NIL: FakeReply = FakeReply::Bytes(b"$-1\r\n");

/// Starts a fake server and returns it with a node that has completed its handshake.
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

each_adapter!(refusal_reports_zero_ttl_if_key_just_expired);
async fn refusal_reports_zero_ttl_if_key_just_expired(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let (fake, node) = connect(adapter, &server).await;
    fake.set_reply("SET", NIL);
    assert_eq!(
        acquire(&node).await.unwrap(),
        Vote::held_by_another(Some(Duration::ZERO))
    );
}

each_adapter!(acquire_outcome_is_unknown_if_holder_cannot_be_read);
/// If `SET` is refused and the holder can't be read, the outcome is unknown. The key may contain
/// our own token, so cleanup must not skip this node.
async fn acquire_outcome_is_unknown_if_holder_cannot_be_read(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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

each_adapter!(noscript_after_reload_is_an_error);
async fn noscript_after_reload_is_an_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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

each_adapter!(wrong_reply_type_is_a_protocol_error);
async fn wrong_reply_type_is_a_protocol_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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

each_adapter!(bare_ok_is_a_mismatched_reply);
async fn bare_ok_is_a_mismatched_reply(adapter: Adapter) {
    assert_mismatched(adapter, |_| "+OK\r\n".to_owned()).await;
    assert_mismatched(adapter, |_| bulk_string("OK")).await;
}

each_adapter!(earlier_request_id_is_a_mismatched_reply);
async fn earlier_request_id_is_a_mismatched_reply(adapter: Adapter) {
    assert_mismatched(adapter, bulk_string).await;
    assert_mismatched(adapter, |id| format!("*2\r\n{}+OK\r\n", bulk_string(id))).await;
}

each_adapter!(incremented_request_id_is_a_mismatched_reply);
/// An application that receives a request ID in place of its counter can't produce the next ID by
/// incrementing it.
async fn incremented_request_id_is_a_mismatched_reply(adapter: Adapter) {
    assert_mismatched(adapter, |id| bulk_string(id.wrapping_add(1))).await;
}

/// Renews a lock, then asserts that neither a renewal nor a release accepts the reply that
/// `make_reply` builds from the first renewal's request ID.
async fn assert_mismatched(adapter: Adapter, make_reply: fn(u64) -> String) {
    let server = Server::start_settled().unwrap();
    let (fake, node) = connect(adapter, &server).await;
    let name = resource("r");
    let mine = token("mine");
    let extend = || node.extend(&name, &mine, ttl(HOUR));
    assert_eq!(acquire(&node).await.unwrap(), Vote::granted());
    assert_eq!(extend().await.unwrap(), Vote::granted());

    let reply: &str = make_reply(fake.last_request_id()).leak();
    fake.set_reply("EVALSHA", FakeReply::Bytes(reply.as_bytes()));
    for vote in [extend().await, node.release(&name, &mine).await] {
        let error = vote.expect_err(reply);
        assert!(error.to_string().contains("another command"), "{error}");
        assert_eq!(error.delivery(), Delivery::Unknown);
    }
}

fn bulk_string(value: impl ToString) -> String {
    let text = value.to_string();
    format!("${}\r\n{text}\r\n", text.len())
}

each_adapter!(incomplete_fenced_acquire_reply_is_a_protocol_error);
async fn incomplete_fenced_acquire_reply_is_a_protocol_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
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

each_adapter!(persisted_grant_requires_fsync_on_master_and_enough_replicas);
async fn persisted_grant_requires_fsync_on_master_and_enough_replicas(adapter: Adapter) {
    let server = Options::new().persistent().start().unwrap();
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
