//! The parts of the contract of `LockNode` that are specific to Redis. The conformance suite checks
//! the rest.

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
    HOUR, grants_lock, has_ttl, pttl, record_commands, recorded, resource, token, ttl, until,
};

/// Checks that the latest `SET` in the server's slow log is an acquire with this TTL.
fn assert_last_set(adapter: Adapter, server: &Server, millis: &str) {
    let sent = recorded(server, "SET", "r").remove(0);
    match adapter {
        Adapter::RedisRs(_) => assert_eq!(sent, ["SET", "r", "mine", "NX", "PX", millis]),
        Adapter::Fred(_) => assert_eq!(sent, ["SET", "r", "mine", "PX", millis, "NX"]),
    }
}

fn left(vote: Vote) -> Option<Duration> {
    match vote {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => remaining,
        other => panic!("{other:?} is not a refusal for another holder"),
    }
}

each_adapter!(resp3 a_refusal_contains_the_remaining_time);
async fn a_refusal_contains_the_remaining_time(adapter: Adapter) {
    let server = Server::start().unwrap();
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
        let left = left(vote).unwrap();
        let hour = Duration::from_millis(HOUR);
        assert!(left > hour - TEST_TIMEOUT && left <= hour, "{left:?}");
    }
    assert_eq!(server.cmd::<String>(&["GET", "r"]).unwrap(), "theirs");
    assert!(has_ttl(&server, "r", HOUR));
}

each_adapter!(resp3 a_token_can_look_like_a_notification);
/// `fred` takes an array of three values that begins with such a word for a notification.
async fn a_token_can_look_like_a_notification(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    for word in ["subscribe", "message"] {
        let name = resource(word);
        node.acquire(&name, &token(word), ttl(HOUR)).await.unwrap();
        let refusal = node.acquire(&name, &token("mine"), ttl(1)).await.unwrap();
        assert!(left(refusal).is_some());
        let key = node.inspect(&name).await.unwrap();
        assert!(matches!(key, KeyState::Held { token, .. } if token.as_bytes() == word.as_bytes()));
    }
}

each_adapter!(resp3 a_key_of_another_type_is_an_error_and_stays);
async fn a_key_of_another_type_is_an_error_and_stays(adapter: Adapter) {
    let server = Server::start().unwrap();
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

each_adapter!(resp3 one_of_many_concurrent_acquires_is_granted);
async fn one_of_many_concurrent_acquires_is_granted(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let asked = (0..200).map(|number| {
        let node = node.clone();
        let name = name.clone();
        tokio::spawn(async move {
            let mine = token(format!("{number}"));
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap() == Vote::granted()
        })
    });
    let votes = futures::future::join_all(asked).await;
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

each_adapter!(resp3 a_lost_script_is_sent_again_once);
async fn a_lost_script_is_sent_again_once(adapter: Adapter) {
    let server = Server::start().unwrap();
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

each_adapter!(resp3 scripts_can_be_lost_under_load, flavor = "multi_thread", worker_threads = 2);
async fn scripts_can_be_lost_under_load(adapter: Adapter) {
    let server = Server::start().unwrap();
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
        "the scripts were always there"
    );
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0, "a key is left");
}

each_adapter!(resp3 a_server_has_the_same_identity_under_each_of_its_names);
async fn a_server_has_the_same_identity_under_each_of_its_names(adapter: Adapter) {
    let servers = [Server::start().unwrap(), Server::start().unwrap()];
    let by_address = adapter.node(&servers[0]);
    assert_eq!(
        by_address.info().server_id(),
        None,
        "nothing is known before the first call"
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

each_adapter!(resp3 an_acquire_is_one_set_command_in_whole_milliseconds);
async fn an_acquire_is_one_set_command_in_whole_milliseconds(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    record_commands(&server);
    let longest = Ttl::MAX.as_millis().to_string();
    for (asked, millis) in [
        (Duration::from_millis(1), "1"),
        (Duration::from_nanos(1_000_001), "2"),
        (
            Duration::from_millis(Ttl::MAX.as_millis()),
            longest.as_str(),
        ),
    ] {
        server.cmd::<()>(&["DEL", "r"]).unwrap();
        let vote = node
            .acquire(&resource("r"), &token("mine"), Ttl::new(asked).unwrap())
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

each_adapter!(resp3 a_url_selects_the_protocol);
async fn a_url_selects_the_protocol(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
    let own = clients
        .lines()
        .find(|line| !line.contains("cmd=client"))
        .unwrap();
    let expected = match adapter.protocol() {
        Protocol::Resp2 => "resp=2",
        Protocol::Resp3 => "resp=3",
    };
    assert!(own.contains(expected), "{own}");
    drop(node);
    until(TEST_TIMEOUT, async || {
        server.connections().unwrap().is_empty()
    })
    .await;
}

each_adapter!(timeouts_can_have_any_duration);
async fn timeouts_can_have_any_duration(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.try_open(&server.url()).unwrap();
    let node = node
        .connect_timeout(Duration::MAX)
        .response_timeout(Duration::MAX);
    assert!(grants_lock(&node).await);
}
