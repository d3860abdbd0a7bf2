//! The contract of `LockNode` on a real server.

use std::time::{Duration, Instant};

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Refusal, Ttl, Vote};
use redlock_redis_rs::{RedisNode, redis};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Server};

use crate::common::{
    HOUR, PATIENCE, exists, has_ttl, node, open, patient, pttl, resource, token, ttl,
};

fn left(vote: Vote) -> Option<Duration> {
    match vote {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => remaining,
        other => panic!("{other:?} is not a refusal for another holder"),
    }
}

#[tokio::test]
async fn an_acquire_is_one_set_command() {
    let server = Server::start().unwrap();
    let node = node(&server);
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

#[tokio::test]
async fn acquiring_again_keeps_the_first_expiry() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
    for asked in [HOUR, 2 * HOUR, 1] {
        let vote = node.acquire(&name, &mine, ttl(asked)).await.unwrap();
        assert_eq!(vote, Vote::granted());
        assert!(has_ttl(&server, "r", HOUR));
    }
}

#[tokio::test]
async fn a_refusal_contains_the_remaining_time() {
    let server = Server::start().unwrap();
    let node = node(&server);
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

#[tokio::test]
async fn an_extension_never_shortens_or_creates_a_lock() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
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

#[tokio::test]
async fn a_second_release_is_refused() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    assert!(!exists(&server, "r"));
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::not_held());
    assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
}

#[tokio::test]
async fn a_lock_exists_for_its_ttl_in_whole_milliseconds() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
    // The server records all commands in its log.
    server
        .cmd::<()>(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])
        .unwrap();
    for (nanos, millis) in [(1_000_000, "1"), (1_000_001, "2"), (40_000_000, "40")] {
        let asked = Duration::from_nanos(nanos);
        let start = Instant::now();
        let vote = node.acquire(&name, &mine, Ttl::new(asked).unwrap()).await;
        assert_eq!(vote.unwrap(), Vote::granted());
        let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
            server.cmd(&["SLOWLOG", "GET", "100"]).unwrap();
        // The latest command comes first.
        let sent = log
            .into_iter()
            .map(|entry| entry.3)
            .find(|words| words[0] == "SET");
        assert_eq!(sent.unwrap(), ["SET", "r", "mine", "NX", "PX", millis]);
        while node.inspect(&name).await.unwrap() != KeyState::Free {}
        assert!(start.elapsed() >= asked, "gone after {:?}", start.elapsed());
    }
}

#[tokio::test]
async fn the_longest_ttl_is_supported() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
    let longest = Ttl::MAX;
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    assert_eq!(
        node.extend(&name, &mine, longest).await.unwrap(),
        Vote::granted()
    );
    assert!(has_ttl(&server, "r", longest.as_millis()));
}

#[tokio::test]
async fn tokens_can_be_any_bytes_and_resources_any_text() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let tokens: [&[u8]; 5] = [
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

#[tokio::test]
async fn a_key_of_another_type_is_an_error_and_stays() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mine = token("mine");
    server.cmd::<()>(&["RPUSH", "list", "mine"]).unwrap();
    server.cmd::<()>(&["HSET", "hash", "mine", "1"]).unwrap();
    for name in ["list", "hash"].map(resource) {
        let before: Vec<u8> = server.cmd(&["DUMP", name.as_str()]).unwrap();
        let errors = [
            node.acquire(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.extend(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.release(&name, &mine).await.unwrap_err(),
            node.inspect(&name).await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), FailureKind::Misconfigured);
            assert_eq!(error.delivery(), Delivery::Refused);
            assert!(
                error.to_string().contains("a key of another type"),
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

#[tokio::test]
async fn one_of_many_concurrent_acquires_is_granted() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let name = resource("r");
    let asked = (0..200).map(|number| {
        let (node, name) = (node.clone(), name.clone());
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

#[tokio::test]
async fn a_lost_script_is_sent_again_once() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_can_be_lost_under_load() {
    let server = Server::start().unwrap();
    let node = node(&server);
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

#[tokio::test]
async fn a_server_has_the_same_identity_under_each_of_its_names() {
    let servers = [Server::start().unwrap(), Server::start().unwrap()];
    let by_address = node(&servers[0]);
    assert_eq!(
        by_address.info().server_id(),
        None,
        "nothing is known before the first call"
    );
    let url = format!("redis://localhost:{}", servers[0].port());
    let by_name = open(&url);
    let other = node(&servers[1]);
    for node in [&by_address, &by_name, &other] {
        assert!(crate::common::votes(node).await);
    }
    assert!(by_address.info().server_id().is_some());
    assert_eq!(by_address.info().server_id(), by_name.info().server_id());
    assert_ne!(by_address.info().server_id(), other.info().server_id());
}

#[tokio::test]
async fn a_url_can_name_a_socket_and_a_database() {
    let server = Options::new().unix_socket().start().unwrap();
    let socket = server.unix_socket().unwrap();
    let url = format!("unix://{}?db=2", socket.display());
    let node = open(&url);
    assert_eq!(node.label(), format!("unix:{}/2", socket.display()));
    assert!(crate::common::votes(&node).await);
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
    let keyspace: String = server.cmd(&["INFO", "keyspace"]).unwrap();
    assert!(keyspace.contains("db2:keys=1"), "{keyspace}");
}

#[tokio::test]
async fn nodes_from_clients_and_from_urls_behave_alike() {
    let server = Server::start().unwrap();
    let nodes = [
        RedisNode::new(redis::Client::open(server.url()).unwrap()).unwrap(),
        RedisNode::open(&format!("{}?protocol=resp3", server.url())).unwrap(),
    ]
    .map(patient);
    for node in &nodes {
        let (name, mine) = (resource(node.label()), token("mine"));
        let theirs = token("theirs");
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert_eq!(node.info().server_id(), nodes[0].info().server_id());
        assert_eq!(
            node.extend(&name, &mine, ttl(1_000)).await.unwrap(),
            Vote::not_held()
        );
        server
            .cmd::<()>(&["SET", name.as_str(), "mine", "PX", "600000"])
            .unwrap();
        let refused = node.acquire(&name, &theirs, ttl(1_000)).await.unwrap();
        assert!(left(refused).is_some());
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert!(node.info().server_id().is_some());
    }
}
