//! The contract of `LockNode` on a real server, for all ways to create a node.

use std::time::Duration;

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Notification, Refusal, Ttl, Vote};
use redlock_fred::{
    FredNode,
    fred::types::{RespVersion, config::Config},
};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Server};
use tokio::time::timeout;

use crate::common::{
    HOUR, PATIENCE, exists, has_ttl, node, open, patient, pttl, resource, settings, token, ttl,
    until, votes,
};

fn left(vote: Vote) -> Option<Duration> {
    match vote {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => remaining,
        other => panic!("{other:?} is not a refusal for another holder"),
    }
}

/// A node of each kind for this server.
fn nodes(server: &Server) -> [FredNode; 3] {
    let resp3 = Config {
        version: RespVersion::RESP3,
        ..settings(server)
    };
    [
        node(server),
        open(&format!("{}?protocol=resp3", server.url())).labelled("resp3"),
        FredNode::new(resp3).unwrap().labelled("config"),
    ]
    .map(patient)
}

#[tokio::test]
async fn every_kind_of_node_acquires_extends_and_releases() {
    let server = Server::start().unwrap();
    let nodes = nodes(&server);
    for node in &nodes {
        let (name, mine, theirs) = (resource(node.label()), token("mine"), token("theirs"));
        let key = name.as_str();
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
        assert_eq!(
            node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        // A second acquire keeps the first expiry.
        assert_eq!(
            node.acquire(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert!(has_ttl(&server, key, HOUR));
        assert_eq!(
            node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(
            node.extend(&name, &mine, ttl(1)).await.unwrap(),
            Vote::granted()
        );
        assert!(has_ttl(&server, key, 2 * HOUR));

        for refused in [
            node.acquire(&name, &theirs, ttl(1)).await.unwrap(),
            node.extend(&name, &theirs, ttl(2 * HOUR)).await.unwrap(),
            node.release(&name, &theirs).await.unwrap(),
        ] {
            let (left, all) = (left(refused).unwrap(), Duration::from_millis(2 * HOUR));
            assert!(left > all - PATIENCE && left <= all, "{left:?}");
        }
        match node.inspect(&name).await.unwrap() {
            KeyState::Held { token, remaining } => {
                assert_eq!(token, mine);
                assert!(remaining.unwrap() > Duration::from_millis(HOUR));
            }
            other => panic!("{key} is held, but was reported as {other:?}"),
        }
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
        assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::not_held());
        assert_eq!(
            node.extend(&name, &mine, ttl(1_000)).await.unwrap(),
            Vote::not_held()
        );
        assert!(!exists(&server, key));

        assert!(node.info().server_id().is_some(), "{key}");
        assert_eq!(
            node.info().server_id(),
            nodes[0].info().server_id(),
            "{key}"
        );
    }
}

#[tokio::test]
async fn every_kind_of_node_receives_the_notifications_of_the_others() {
    let server = Server::start().unwrap();
    let nodes = nodes(&server);
    let (mine, theirs) = (token("mine"), token("theirs"));
    for (number, sender) in nodes.iter().enumerate() {
        let name = resource(&format!("r{number}"));
        let mut all = Vec::new();
        for receiver in &nodes {
            let elsewhere = receiver.subscribe(&resource("elsewhere")).await.unwrap();
            all.push((receiver.subscribe(&name).await.unwrap(), elsewhere));
        }

        let reply = sender.release_and_notify(&name, &mine).await.unwrap();
        assert_eq!(reply, Vote::not_held());
        assert_eq!(
            sender.acquire(&name, &theirs, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        let reply = sender.release_and_notify(&name, &mine).await.unwrap();
        assert!(left(reply).is_some());
        // Only the release by the holder sends a notification.
        let reply = sender.release_and_notify(&name, &theirs).await.unwrap();
        assert_eq!(reply, Vote::granted());
        assert!(!exists(&server, name.as_str()));
        for (notifications, elsewhere) in &mut all {
            let received = timeout(PATIENCE, notifications.next()).await.unwrap();
            assert_eq!(received, Some(Notification::default()));
            assert!(futures::poll!(notifications.next()).is_pending());
            assert!(futures::poll!(elsewhere.next()).is_pending());
        }
    }
}

#[tokio::test]
async fn a_key_of_another_type_is_an_error_and_stays() {
    let server = Server::start().unwrap();
    let (name, mine) = (resource("list"), token("mine"));
    server.cmd::<()>(&["RPUSH", "list", "mine"]).unwrap();
    let before: Vec<u8> = server.cmd(&["DUMP", "list"]).unwrap();
    for node in nodes(&server) {
        let errors = [
            node.acquire(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.extend(&name, &mine, ttl(1_000)).await.unwrap_err(),
            node.release(&name, &mine).await.unwrap_err(),
            node.release_and_notify(&name, &mine).await.unwrap_err(),
            node.inspect(&name).await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
            assert_eq!(error.delivery(), Delivery::Refused, "{error}");
            assert!(
                error
                    .to_string()
                    .contains("a key of another type: WRONGTYPE"),
                "{error}"
            );
        }
    }
    assert_eq!(server.cmd::<Vec<u8>>(&["DUMP", "list"]).unwrap(), before);
    assert_eq!(pttl(&server, "list"), -1);
}

#[tokio::test]
async fn an_acquire_is_one_set_command_in_whole_milliseconds() {
    let server = Server::start().unwrap();
    let node = node(&server);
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
        let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
            server.cmd(&["SLOWLOG", "GET", "100"]).unwrap();
        // The latest command comes first.
        let sent = log
            .into_iter()
            .map(|entry| entry.3)
            .find(|words| words[0] == "SET");
        assert_eq!(sent.unwrap(), ["SET", "r", "mine", "PX", millis, "NX"]);
    }
    assert_eq!(server.calls("set").unwrap(), 3);
    assert_eq!(
        server.calls("evalsha").unwrap() + server.calls("eval").unwrap(),
        0
    );
}

#[tokio::test]
async fn tokens_can_be_any_bytes_and_resources_any_text() {
    let server = Server::start().unwrap();
    let tokens: [&[u8]; 6] = [
        b"\0",
        b"OK",
        b"\xff\xfe\r\n\0x",
        b"'] .. redis",
        b"subscribe",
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
    for node in nodes(&server) {
        for name in names.map(resource) {
            for mine in tokens.map(token) {
                assert_eq!(
                    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                    Vote::granted()
                );
                assert_eq!(
                    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
                    Vote::granted()
                );
                assert!(left(node.release(&name, &token("x")).await.unwrap()).is_some());
                let KeyState::Held { token: found, .. } = node.inspect(&name).await.unwrap() else {
                    panic!("{name} is not held");
                };
                assert_eq!(found, mine);
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
            }
        }
    }
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
}

#[tokio::test]
async fn one_of_many_concurrent_acquires_is_granted() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let asked = (0..200).map(|number| {
        let node = node.clone();
        tokio::spawn(async move {
            let mine = token(format!("{number}"));
            node.acquire(&resource("r"), &mine, ttl(HOUR))
                .await
                .unwrap()
                == Vote::granted()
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
    assert_eq!(server.connections().unwrap().len(), 1);
}

#[tokio::test]
async fn the_protocol_can_be_set_to_resp3() {
    let server = Server::start().unwrap();
    let with_resp3 = open(&format!("{}?protocol=resp3", server.url()));
    for (node, protocol) in [(node(&server), "resp=2"), (with_resp3, "resp=3")] {
        assert!(votes(&node).await);
        let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
        let own = clients
            .lines()
            .find(|line| !line.contains("cmd=client"))
            .unwrap();
        assert!(own.contains(protocol), "{own}");
        drop(node);
        until(PATIENCE, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn a_lost_script_is_sent_again_once() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("r"), token("mine"));
    node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
    server.cmd::<()>(&["SCRIPT", "FLUSH"]).unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    for _ in 0..2 {
        assert_eq!(
            node.extend(&name, &mine, ttl(HOUR)).await.unwrap(),
            Vote::granted()
        );
        assert_eq!(server.calls("eval").unwrap(), 1);
    }
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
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
    let url = format!("redis://localhost:{}?protocol=resp3", servers[0].port());
    let by_name = open(&url);
    let other = node(&servers[1]);
    for node in [&by_address, &by_name, &other] {
        assert!(votes(node).await);
    }
    assert!(by_address.info().server_id().is_some());
    assert_eq!(by_address.info().server_id(), by_name.info().server_id());
    assert_ne!(by_address.info().server_id(), other.info().server_id());
}

#[cfg(unix)]
#[tokio::test]
async fn a_url_can_name_a_socket_a_user_a_database_and_the_protocol() {
    let server = Options::new().unix_socket().start().unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "u", "on", ">p@ssw0rd", "~*", "+@all"])
        .unwrap();
    server
        .cmd::<()>(&["ACL", "SETUSER", "free", "on", "nopass", "~*", "+@all"])
        .unwrap();
    let socket = server.unix_socket().unwrap();
    let port = server.port();
    let path = socket.display();
    for (url, label, user) in [
        (
            format!("unix://{path}?db=2&user=u&pass=p%40ssw0rd"),
            format!("unix:{path}/2"),
            "u",
        ),
        (
            format!("unix://{path}?db=3&protocol=resp3"),
            format!("unix:{path}/3"),
            "default",
        ),
        (
            format!("redis://u:p%40ssw0rd@127.0.0.1:{port}/4"),
            format!("127.0.0.1:{port}/4"),
            "u",
        ),
        (
            format!("redis://u:p%40ssw0rd@127.0.0.1:{port}/5?protocol=resp3"),
            format!("127.0.0.1:{port}/5"),
            "u",
        ),
        (
            format!("valkey://free@127.0.0.1:{port}/6?protocol=3"),
            format!("127.0.0.1:{port}/6"),
            "free",
        ),
    ] {
        let node = open(&url);
        assert_eq!(node.label(), label);
        assert!(votes(&node).await, "{url}");
        let clients: String = server.cmd(&["CLIENT", "LIST"]).unwrap();
        let ours = clients
            .lines()
            .find(|line| !line.contains("cmd=client"))
            .unwrap();
        assert!(ours.contains(&format!(" user={user} ")), "{url}: {ours}");
        let version = if url.contains("protocol") {
            " resp=3"
        } else {
            " resp=2"
        };
        // Redis 6 does not report the version.
        assert!(
            ours.contains(version) || !ours.contains(" resp="),
            "{url}: {ours}"
        );
        drop(node);
        until(PATIENCE, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
    assert_eq!(server.cmd::<u64>(&["DBSIZE"]).unwrap(), 0);
    let keyspace: String = server.cmd(&["INFO", "keyspace"]).unwrap();
    for database in 2..=6 {
        assert!(
            keyspace.contains(&format!("db{database}:keys=1")),
            "{keyspace}"
        );
    }
}

#[test]
fn an_invalid_configuration_is_rejected_when_the_node_is_created() {
    let settings = Config {
        username: Some("u".into()),
        ..Config::default()
    };
    let error = FredNode::new(settings).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the field `username` of the configuration is set without a `password`, so it is not used"
    );
}
