//! The configuration that clients share.

use redlock_core::{Delivery, Error, FailureKind, LockNode, Redlock, RedlockBuilder, SharedConfig};
use redlock_testkit::{NodeExt, server::Server};

use crate::common::{HOUR, Node, PATIENCE, exists, node, open, pttl, resource, token, ttl};

fn client(servers: &[Server]) -> RedlockBuilder {
    let builder = Redlock::builder().ttl(4 * PATIENCE).node_timeout(PATIENCE);
    let builder = servers.iter().fold(builder, |builder, server| builder.node(node(server)));
    builder.shared_config(SharedConfig::named("jobs"))
}

fn terms(server: &Server) -> String {
    server.cmd(&["GET", "redlocks:cfg:jobs"]).unwrap()
}

#[tokio::test]
async fn a_client_with_more_nodes_is_rejected_until_the_keys_are_deleted() {
    let servers: Vec<_> = (0..5).map(|_| Server::start().unwrap()).collect();
    let three = client(&servers[..3]).build().unwrap();
    three.lock("r").await.unwrap().release().await;
    three.settled().await;
    for server in &servers[..3] {
        assert_eq!(terms(server), "redlocks=1 nodes=3");
        assert_eq!(pttl(server, "redlocks:cfg:jobs"), -1);
    }

    let five = client(&servers).build().unwrap();
    let error = five.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    let why = "the shared configuration \"jobs\" is [redlocks=1 nodes=3], but this client has \
               [redlocks=1 nodes=5]";
    for node in &error.report().unwrap().nodes()[..3] {
        let error = node.error().unwrap();
        assert_eq!((error.kind(), error.delivery()), (FailureKind::Rejected, Delivery::NotSent));
        assert!(error.to_string().contains(why), "{error}");
    }
    five.settled().await;
    for server in &servers {
        assert!(!exists(server, "r"));
    }
    three.lock("r").await.unwrap().release().await;
    three.settled().await;

    for server in &servers[..3] {
        server.cmd::<()>(&["DEL", "redlocks:cfg:jobs"]).unwrap();
    }
    five.lock("r").await.unwrap().release().await;
    five.settled().await;
    for server in &servers {
        assert_eq!(terms(server), "redlocks=1 nodes=5");
    }
}

#[tokio::test]
async fn after_an_empty_restart_the_configuration_is_stored_again() {
    let mut server = Server::start().unwrap();
    let redlock = client(std::slice::from_ref(&server)).build().unwrap();
    redlock.lock("r").await.unwrap().release().await;
    redlock.settled().await;
    assert_eq!(terms(&server), "redlocks=1 nodes=1");
    server.kill();
    server.restart().unwrap();
    assert!(!exists(&server, "redlocks:cfg:jobs"), "the server has kept its data");
    // The node notices the restart at the next request, and stores the configuration again.
    redlock.lock("r").await.unwrap().release().await;
    redlock.settled().await;
    assert_eq!(terms(&server), "redlocks=1 nodes=1");
}

#[tokio::test]
async fn an_existing_configuration_is_kept_and_returned() {
    let server = Server::start().unwrap();
    let (node, name) = (node(&server), resource("{jobs}*é"));
    let key = "redlocks:cfg:{jobs}*é";
    assert_eq!(node.shared_config(&name, "mine").await.unwrap(), "mine");
    assert_eq!(node.shared_config(&name, "theirs").await.unwrap(), "mine");
    // This still works after the server has lost the script.
    server.cmd::<()>(&["SCRIPT", "FLUSH"]).unwrap();
    assert_eq!(node.shared_config(&name, "").await.unwrap(), "mine");
    assert_eq!(pttl(&server, key), -1);
    assert_eq!(node.shared_config(&resource("other"), "theirs").await.unwrap(), "theirs");

    // The configuration is not a lock.
    node.acquire(&name, &token("mine"), ttl(HOUR)).await.unwrap();
    let page = node.list("", None).await.unwrap();
    assert_eq!(page.locks.len(), 1, "{page:?}");
    assert_eq!(node.shared_config(&name, "theirs").await.unwrap(), "mine");

    // The key may contain arbitrary data, such as an empty string or invalid UTF-8.
    server.cmd::<()>(&["SET", key, ""]).unwrap();
    assert_eq!(node.shared_config(&name, "mine").await.unwrap(), "");
    server.cmd::<()>(&["EVAL", r"redis.call('SET', KEYS[1], 'a\255b')", "1", key]).unwrap();
    assert_eq!(node.shared_config(&name, "mine").await.unwrap(), "a\u{fffd}b");
    server.cmd::<()>(&["DEL", key]).unwrap();
    server.cmd::<()>(&["RPUSH", key, "v"]).unwrap();
    let error = node.shared_config(&name, "mine").await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

#[tokio::test]
async fn concurrent_clients_get_the_same_configuration() {
    let server = Server::start().unwrap();
    let nodes: Vec<Node> = (0..8).map(|_| node(&server)).collect();
    for round in 0..20 {
        let name = resource(&format!("jobs {round}"));
        let asking = nodes.iter().enumerate().map(|(number, node)| {
            let (name, terms) = (name.clone(), format!("terms of {number}"));
            async move { node.shared_config(&name, &terms).await.unwrap() }
        });
        let answers = futures::future::join_all(asking).await;
        let there: String = server.cmd(&["GET", &format!("redlocks:cfg:{name}")]).unwrap();
        assert!(answers.iter().all(|answer| *answer == there), "{answers:?}");
    }
}

#[tokio::test]
async fn the_documented_permissions_are_sufficient() {
    let server = Server::start().unwrap();
    let user = |keys: &[&str]| {
        let lock = ["+set", "+get", "+del", "+pttl", "+eval", "+evalsha"];
        let rules = [&["ACL", "SETUSER", "u", "reset", "on", ">secret"][..], keys, &lock].concat();
        server.cmd::<()>(&rules).unwrap();
        open(&format!("redis://u:secret@127.0.0.1:{}", server.port()))
    };
    let able = user(&["~app:*", "~redlocks:cfg:*"]);
    assert_eq!(able.shared_config(&resource("jobs"), "mine").await.unwrap(), "mine");
    let error = user(&["~app:*"]).shared_config(&resource("jobs"), "mine").await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}
