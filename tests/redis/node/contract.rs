//! The contract of `LockNode` on a real server.

use std::time::{Duration, Instant};

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Refusal, Ttl, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{PATIENCE, Protocol},
    each_adapter,
    server::Server,
};

use crate::helpers::{HOUR, exists, has_ttl, pttl, resource, token, ttl, until, votes};

/// Checks that the latest `SET` in the server's slow log is an acquire with this TTL.
fn assert_last_set(adapter: Adapter, server: &Server, millis: &str) {
    let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        server.cmd(&["SLOWLOG", "GET", "100"]).unwrap();
    // The latest command comes first.
    let mut commands = log.into_iter().map(|entry| entry.3);
    let sent = commands.find(|words| words[0] == "SET").unwrap();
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

each_adapter!(resp3 an_acquire_is_one_set_command);
async fn an_acquire_is_one_set_command(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    node.check().await.unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    let vote = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await;
    assert_eq!(vote.unwrap(), Vote::granted());
    assert!(has_ttl(&server, "r", HOUR));
    assert_eq!(server.cmd::<String>(&["GET", "r"]).unwrap(), "mine");
    assert_eq!(server.calls("set").unwrap(), 1);
    assert_eq!(
        server.calls("evalsha").unwrap() + server.calls("eval").unwrap(),
        0
    );
}

each_adapter!(resp3 acquiring_again_keeps_the_first_expiry);
async fn acquiring_again_keeps_the_first_expiry(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    for asked in [HOUR, 2 * HOUR, 1] {
        let vote = node.acquire(&name, &mine, ttl(asked)).await.unwrap();
        assert_eq!(vote, Vote::granted());
        assert!(has_ttl(&server, "r", HOUR));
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
        assert!(left > hour - PATIENCE && left <= hour, "{left:?}");
    }
    assert_eq!(server.cmd::<String>(&["GET", "r"]).unwrap(), "theirs");
    assert!(has_ttl(&server, "r", HOUR));
}

each_adapter!(resp3 an_extension_never_shortens_or_creates_a_lock);
async fn an_extension_never_shortens_or_creates_a_lock(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    let none = node.extend(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(none, Vote::not_held());
    assert!(!exists(&server, "r"));

    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(
        node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "r", 2 * HOUR));
    assert_eq!(
        node.extend(&name, &mine, ttl(1_000)).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "r", 2 * HOUR));
}

each_adapter!(resp3 a_second_release_is_refused);
async fn a_second_release_is_refused(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    assert!(!exists(&server, "r"));
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::not_held());
    assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
}

each_adapter!(resp3 a_lock_exists_for_its_ttl_in_whole_milliseconds);
async fn a_lock_exists_for_its_ttl_in_whole_milliseconds(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    // The server records all commands in its log.
    server
        .cmd::<()>(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])
        .unwrap();
    for (nanos, millis) in [(1_000_000, "1"), (1_000_001, "2"), (40_000_000, "40")] {
        let asked = Duration::from_nanos(nanos);
        let start = Instant::now();
        let vote = node.acquire(&name, &mine, Ttl::new(asked).unwrap()).await;
        assert_eq!(vote.unwrap(), Vote::granted());
        assert_last_set(adapter, &server, millis);
        while node.inspect(&name).await.unwrap() != KeyState::Free {}
        assert!(start.elapsed() >= asked, "gone after {:?}", start.elapsed());
    }
}

each_adapter!(resp3 the_longest_ttl_is_supported);
async fn the_longest_ttl_is_supported(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    let mine = token("mine");
    let longest = Ttl::MAX;
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(
        node.extend(&name, &mine, longest).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "r", longest.as_millis()));
}

each_adapter!(resp3 tokens_can_be_any_bytes_and_resources_any_text);
async fn tokens_can_be_any_bytes_and_resources_any_text(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let tokens: [&[u8]; 7] = [
        b"OK",
        b"subscribe",
        b"\0",
        b"\xff\xfe\r\n\0x",
        b"'] .. redis",
        b" ",
        &[0xAB; 1_024],
    ];
    let names = [
        "{tag}:*?[x]",
        " ",
        "\0\r\n",
        "clé ключ 鍵 🔑",
        "'; return 1 --",
        "%d%s",
    ];
    for name in names.map(resource) {
        for mine in tokens.map(token) {
            let theirs = token(b"other");
            assert_eq!(
                node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                Vote::granted()
            );
            assert_eq!(
                node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                Vote::granted()
            );
            assert!(left(node.release(&name, &theirs).await.unwrap()).is_some());
            assert_eq!(
                node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
                Vote::granted()
            );
            let KeyState::Held { token: found, .. } = node.inspect(&name).await.unwrap() else {
                panic!("{name} is not held");
            };
            assert_eq!(found, mine);
            assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        }
    }
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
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
        assert!(votes(node).await);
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
    // The server records all commands in its log.
    server
        .cmd::<()>(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])
        .unwrap();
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
    assert!(votes(&node).await);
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
    until(PATIENCE, async || server.connections().unwrap().is_empty()).await;
}

each_adapter!(timeouts_can_have_any_duration);
async fn timeouts_can_have_any_duration(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.try_open(&server.url()).unwrap();
    let node = node
        .connect_timeout(Duration::MAX)
        .response_timeout(Duration::MAX);
    assert!(votes(&node).await);
}
