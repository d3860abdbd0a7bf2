//! Verifies the Redis-specific parts of the `LockNode` contract against a real server. The
//! conformance suite covers the rest.

use std::time::Duration;

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Refusal, Ttl, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{Protocol, TEST_TIMEOUT},
    each_adapter,
    server::Server,
};

use crate::support::{
    HOUR, assert_eventually, grants_lock, has_ttl, pttl, record_commands, recorded_commands,
    resource, token, ttl,
};

/// Asserts that the latest `SET` in the slow log is an acquire with a TTL of `millis`.
fn assert_last_set(adapter: Adapter, server: &Server, millis: &str) {
    let sent = recorded_commands(server, "SET", "r").remove(0);
    match adapter {
        Adapter::RedisRs(_) => assert_eq!(sent, ["SET", "r", "mine", "NX", "PX", millis]),
        Adapter::Fred(_) => assert_eq!(sent, ["SET", "r", "mine", "PX", millis, "NX"]),
    }
}

fn remaining_ttl(vote: Vote) -> Option<Duration> {
    match vote {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => remaining,
        other => panic!("expected `HeldByAnother`, got {other:?}"),
    }
}

each_adapter!(resp3 refusal_reports_remaining_ttl);
async fn refusal_reports_remaining_ttl(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    node.acquire(&name, &token("theirs"), ttl(HOUR))
        .await
        .unwrap();

    let acquire = node.acquire(&name, &token("mine"), ttl(1)).await.unwrap();
    let extend = node
        .extend(&name, &token("mine"), ttl(2 * HOUR))
        .await
        .unwrap();
    let release = node.release(&name, &token("mine")).await.unwrap();
    for vote in [acquire, extend, release] {
        let remaining = remaining_ttl(vote).unwrap();
        let hour = Duration::from_millis(HOUR);
        assert!(
            remaining > hour - TEST_TIMEOUT && remaining <= hour,
            "{remaining:?}"
        );
    }
    assert_eq!(server.cmd::<String>(&["GET", "r"]).unwrap(), "theirs");
    assert!(has_ttl(&server, "r", HOUR));
}

each_adapter!(resp3 token_is_not_mistaken_for_pubsub_message);
/// The tokens `subscribe` and `message` work like any other, even though `fred` mistakes a
/// three-element array starting with either word for a pub/sub message.
async fn token_is_not_mistaken_for_pubsub_message(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    for word in ["subscribe", "message"] {
        let name = resource(word);
        node.acquire(&name, &token(word), ttl(HOUR)).await.unwrap();
        let refusal = node.acquire(&name, &token("mine"), ttl(1)).await.unwrap();
        assert!(remaining_ttl(refusal).is_some());
        let key = node.inspect(&name).await.unwrap();
        assert!(matches!(key, KeyState::Held { token, .. } if token.as_bytes() == word.as_bytes()));
    }
}

each_adapter!(resp3 key_of_wrong_type_is_rejected_and_left_intact);
async fn key_of_wrong_type_is_rejected_and_left_intact(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mine = token("mine");
    server.cmd::<()>(&["RPUSH", "list", "mine"]).unwrap();
    server.cmd::<()>(&["HSET", "hash", "mine", "1"]).unwrap();
    for name in ["list", "hash"].map(resource) {
        let before: Vec<u8> = server.cmd(&["DUMP", name.as_str()]).unwrap();
        let errors = [
            node.acquire(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.extend(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.release(&name, &mine).await.unwrap_err(),
            node.release_and_notify(&name, &mine).await.unwrap_err(),
            node.inspect(&name).await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), FailureKind::Misconfigured);
            assert_eq!(error.delivery(), Delivery::Refused);
            assert!(
                error
                    .to_string()
                    .contains("a key of another type: WRONGTYPE"),
                "{error}"
            );
        }
        assert_eq!(
            server.cmd::<Vec<u8>>(&["DUMP", name.as_str()]).unwrap(),
            before
        );
        assert_eq!(pttl(&server, name.as_str()), -1);
    }
}

each_adapter!(resp3 exactly_one_concurrent_acquire_is_granted);
async fn exactly_one_concurrent_acquire_is_granted(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let tasks = (0..200).map(|number| {
        let node = node.clone();
        let name = name.clone();
        tokio::spawn(async move {
            let mine = token(format!("{number}"));
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap() == Vote::granted()
        })
    });
    let votes = futures::future::join_all(tasks).await;
    assert_eq!(
        votes
            .into_iter()
            .filter(|granted| *granted.as_ref().unwrap())
            .count(),
        1
    );
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    // Two connections: the node's, and the one that lists the clients.
    assert_eq!(clients.lines().count(), 2, "{clients}");
}

each_adapter!(resp3 flushed_script_is_reloaded_once);
async fn flushed_script_is_reloaded_once(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    server.flush_scripts().unwrap();
    assert_eq!(
        node.extend(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(server.calls("eval").unwrap(), 1);
    assert_eq!(
        node.extend(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(server.calls("eval").unwrap(), 1);
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
}

each_adapter!(resp3 requests_survive_script_flushes_under_load, flavor = "multi_thread", worker_threads = 2);
async fn requests_survive_script_flushes_under_load(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let workers = (0..16).map(|number| {
        let node = node.clone();
        tokio::spawn(async move {
            let name = resource(&format!("r{number}"));
            for round in 0..100 {
                let mine = token(format!("{round}"));
                assert_eq!(
                    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                    Vote::granted()
                );
                assert_eq!(
                    node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
                    Vote::granted()
                );
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
            }
        })
    });
    let mut work = futures::future::join_all(workers);
    loop {
        tokio::select! {
            done = &mut work => {
                for result in done {
                    result.unwrap();
                }
                break;
            }
            () = tokio::time::sleep(Duration::from_millis(1)) => {
                server.flush_scripts().unwrap();
            }
        }
    }
    assert!(
        server.calls("eval").unwrap() > 1,
        "the flushes should have forced script reloads"
    );
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0, "leaked a key");
}

each_adapter!(resp3 server_id_does_not_depend_on_host_name);
async fn server_id_does_not_depend_on_host_name(adapter: Adapter) {
    let servers = [
        Server::start_settled().unwrap(),
        Server::start_settled().unwrap(),
    ];
    let by_address = adapter.node(&servers[0]);
    assert_eq!(
        by_address.info().server_id(),
        None,
        "the ID should be unknown until the node connects"
    );
    let url = format!("redis://localhost:{}", servers[0].port());
    let by_name = adapter.open(&url);
    let other = adapter.node(&servers[1]);
    for node in [&by_address, &by_name, &other] {
        assert!(grants_lock(node).await);
    }
    assert!(by_address.info().server_id().is_some());
    assert_eq!(by_address.info().server_id(), by_name.info().server_id());
    assert_ne!(by_address.info().server_id(), other.info().server_id());
}

each_adapter!(resp3 acquire_is_one_set_with_ttl_rounded_up_to_millis);
async fn acquire_is_one_set_with_ttl_rounded_up_to_millis(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    record_commands(&server);
    let max_millis = Ttl::MAX.as_millis().to_string();
    for (requested, millis) in [
        (Duration::from_millis(1), "1"),
        (Duration::from_nanos(1_000_001), "2"),
        (
            Duration::from_millis(Ttl::MAX.as_millis()),
            max_millis.as_str(),
        ),
    ] {
        server.cmd::<()>(&["DEL", "r"]).unwrap();
        let vote = node
            .acquire(&resource("r"), &token("mine"), Ttl::new(requested).unwrap())
            .await;
        assert_eq!(vote.unwrap(), Vote::granted());
        assert_last_set(adapter, &server, millis);
    }
    assert_eq!(server.calls("set").unwrap(), 3);
    assert_eq!(
        server.calls("evalsha").unwrap() + server.calls("eval").unwrap(),
        0
    );
}

each_adapter!(resp3 url_selects_resp_version);
async fn url_selects_resp_version(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    let node_client = clients
        .lines()
        .find(|line| !line.contains("cmd=client"))
        .unwrap();
    let expected = match adapter.protocol() {
        Protocol::Resp2 => "resp=2",
        Protocol::Resp3 => "resp=3",
    };
    assert!(node_client.contains(expected), "{node_client}");
    drop(node);
    assert_eventually(TEST_TIMEOUT, async || {
        server.connections().unwrap().is_empty()
    })
    .await;
}

each_adapter!(timeouts_accept_duration_max);
async fn timeouts_accept_duration_max(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.try_open(&server.url()).unwrap();
    let node = node
        .connect_timeout(Duration::MAX)
        .response_timeout(Duration::MAX);
    assert!(grants_lock(&node).await);
}
