//! Verifies TLS, handshakes, idle connections and session defaults against a real MySQL or MariaDB
//! server.

use std::time::{Instant, SystemTime};

use futures::{TryStreamExt, future::join_all};
use redlocks::{
    mysql::MySqlStore,
    node::{FailureKind, LockNode, Vote},
    records::RecordNode,
};
use redlocks_tests::{
    mysql::{MySql, MySqlOptions},
    server::reissue_as_version_1,
};
use sqlx::{Connection, MySqlConnection};
use tokio::time::{sleep, timeout};

use crate::support::{
    LONG, MS, acquire, begin_with, create_user, key_literal, open, redlock, wait_until,
};

#[tokio::test]
async fn tls_verifies_server_certificate_against_ca() {
    let [server, other] = [(); 2].map(|()| MySqlOptions::new().tls().start().unwrap());
    let url = create_user(&server, "ALL");
    let trusting = |ca: &MySql| {
        let file = ca.certificate().unwrap().display();
        format!("{url}?ssl-mode=verify_identity&ssl-ca={file}")
    };
    for url in [
        trusting(&server),
        format!("{url}?ssl-mode=required"),
        url.clone(),
    ] {
        assert_eq!(
            acquire(&open(&url), "r", "mine").await.unwrap(),
            Vote::granted()
        );
    }
    for url in [trusting(&other), format!("{url}?ssl-mode=verify_identity")] {
        let error = acquire(&open(&url), "r", "mine").await.unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    }
    let plain = open(&format!("{url}?ssl-mode=disabled"));
    let error = acquire(&plain, "r", "mine").await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

#[test]
fn tls_mode_that_would_ignore_the_ca_is_rejected() {
    let open = |query| MySqlStore::open(format!("mysql://db/shop?{query}"));
    for query in [
        "ssl-mode=required&ssl-ca=ca.pem",
        "sslca=ca.pem&sslmode=REQUIRED",
        "ssl-mode=verify_ca&ssl-ca=ca.pem&ssl-mode=required",
    ] {
        let error = open(query).unwrap_err().to_string();
        assert!(error.contains("`ssl-mode=verify_identity`"), "{error}");
    }
    open("ssl-mode=verify_ca&ssl-ca=ca.pem").unwrap();
    open("ssl-mode=required&ssl-cert=cert.pem&ssl-key=key.pem").unwrap();
}

#[tokio::test]
async fn tls_works_with_an_ipv6_address() {
    let server = MySqlOptions::new().tls().start().unwrap();
    // Unlike `::1`, this address also exists in a container without an IPv6 network.
    let host = "[::ffff:127.0.0.1]";
    let node = open(&create_user(&server, "ALL").replace("127.0.0.1", host));
    assert_eq!(acquire(&node, "r", "mine").await.unwrap(), Vote::granted());
    assert!(node.label().starts_with(host), "{}", node.label());
}

#[tokio::test]
async fn tls_error_for_version_1_certificate_names_the_remedy() {
    let mut server = MySqlOptions::new().tls().start().unwrap();
    server.kill();
    reissue_as_version_1(server.certificate().unwrap()).unwrap();
    server.restart().unwrap();
    let error = acquire(&open(&server.url()), "r", "mine")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("X.509 version 3"), "{error}");
}

#[tokio::test]
async fn tls_hostname_mismatch_lists_valid_names() {
    let server = MySqlOptions::new().tls().start().unwrap();
    // This address reaches the same server, but isn't listed in its certificate.
    let url = create_user(&server, "ALL").replace("127.0.0.1", "0.0.0.0");
    let ca = server.certificate().unwrap().display();
    let node = open(&format!("{url}?ssl-mode=verify_identity&ssl-ca={ca}"));
    let error = acquire(&node, "r", "mine").await.unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
    assert!(error.to_string().contains("localhost"), "{error}");
}

#[tokio::test]
async fn required_tls_sends_nothing_in_plaintext() {
    let server = MySql::start().unwrap();
    let proxy = server.proxy().unwrap();
    for mode in ["required", "verify_ca", "verify_identity"] {
        let node = open(&format!("{}?ssl-mode={mode}", proxy.url()));
        let error = acquire(&node, "r", "mine").await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("TLS"), "{error}");
    }
    assert_eq!(proxy.traffic().requests.arrived, 0);
}

#[tokio::test]
async fn election_fails_if_the_server_lacks_required_tls() {
    let server = MySql::start().unwrap();
    let redlock = redlock(&format!("{}?ssl-mode=required", server.url()));
    let election = redlock.leader("r");
    let result = timeout(LONG, election.run(async |_| ())).await.unwrap();
    let error = result.unwrap_err();
    assert!(error.to_string().contains("not support TLS"), "{error}");
}

/// The node backs off after a TLS failure, because the server blocks a host after 100 aborted
/// handshakes.
#[tokio::test]
async fn tls_failures_reconnect_with_backoff() {
    let plain = MySql::start().unwrap();
    let encrypted = MySqlOptions::new().tls().start().unwrap();
    for (server, parameters) in [
        (&plain, "ssl-mode=required"),
        (&encrypted, "ssl-mode=verify_identity"),
        (&encrypted, "ssl-mode=verify_identity&ssl-ca=/missing.pem"),
    ] {
        let proxy = server.proxy().unwrap();
        let node = open(&format!("{}?{parameters}", proxy.url()));
        let start = Instant::now();
        let first = acquire(&node, "r", "mine").await.unwrap_err();
        assert_eq!(first.kind(), FailureKind::Misconfigured, "{first}");
        for _ in 0..20 {
            let error = acquire(&node, "r", "mine").await.unwrap_err();
            let text = error.to_string();
            assert!(text.contains(&first.to_string()), "{error}");
            assert_ne!(error.kind().is_permanent(), text.contains("to reconnect"));
            // Wait longer than the reconnect delay that follows any other error.
            sleep(110 * MS).await;
        }
        let allowed = [0, 1, 5, 21, 85].map(|seconds| seconds * 1000 * MS);
        let allowed = allowed.iter().filter(|time| **time <= start.elapsed());
        let handshakes = proxy.traffic().connections;
        assert!(
            handshakes <= allowed.count() as u64,
            "{parameters}: too many handshakes ({handshakes})"
        );
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn handshakes_with_frozen_server_are_not_aborted() {
    let mut server = MySql::start().unwrap();
    let aborted_connects =
        |server: &MySql| server.sql("SHOW STATUS LIKE 'Aborted_connects'").unwrap();
    let before = aborted_connects(&server);
    let node = open(&server.url());
    server.suspend();
    let connects = (0..20).map(|_| node.connect().unwrap());
    for result in join_all(connects).await {
        assert_eq!(result.unwrap_err().kind(), FailureKind::TimedOut);
    }
    server.resume();
    let has_recovered = async || acquire(&node, "r", "mine").await.is_ok();
    wait_until("the node recovers", has_recovered).await;
    assert_eq!(aborted_connects(&server), before);
}

#[tokio::test]
async fn node_reconnects_after_server_closes_idle_connections() {
    let server = MySql::start().unwrap();
    let node = open(&server.url());
    server.sql("SET GLOBAL wait_timeout = 2").unwrap();
    acquire(&node, "a", "mine").await.unwrap();
    let are_closed = async || server.connections().unwrap().is_empty();
    wait_until("the server closes the connections", are_closed).await;
    server.sql("SET GLOBAL wait_timeout = DEFAULT").unwrap();
    assert_eq!(acquire(&node, "b", "mine").await.unwrap(), Vote::granted());
}

#[tokio::test]
async fn calls_share_the_only_connection_that_the_user_may_open() {
    let server = MySql::start().unwrap();
    let url = create_user(&server, "ALL");
    server
        .sql("ALTER USER app WITH MAX_USER_CONNECTIONS 1")
        .unwrap();
    let node = open(&url);
    assert_concurrent_calls_succeed(&node).await;
    let info = node.info();
    let names_limit = |(_, text): (_, &str)| text.contains("max_user_connections");
    assert!(info.risks().any(names_limit), "{info:?}");
    // The sweep may still be trying to connect, and that attempt counts too.
    let is_capped = async || node.info().max_concurrency() == Some(2);
    wait_until("only the open connection counts", is_capped).await;

    // Without a connection to share, the refusal is reported.
    let error = acquire(&open(&url), "a", "mine").await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert!(
        error.to_string().contains("max_user_connections"),
        "{error}"
    );
}

#[tokio::test]
async fn calls_share_the_open_connection_while_the_server_is_full() {
    let options = MySqlOptions::new().set("max_connections", "10");
    let server = options.start().unwrap();
    let url = create_user(&server, "ALL");
    let node = open(&url);
    assert_eq!(acquire(&node, "a", "mine").await.unwrap(), Vote::granted());
    let mut others = Vec::new();
    let refusal = loop {
        match MySqlConnection::connect(&url).await {
            Ok(connection) => others.push(connection),
            Err(error) => break error.to_string(),
        }
    };
    assert!(refusal.contains("Too many connections"), "{refusal}");
    assert_concurrent_calls_succeed(&node).await;
}

async fn assert_concurrent_calls_succeed(node: &RecordNode) {
    let call = async |number| acquire(node, &format!("lock-{number}"), "mine").await;
    for vote in join_all((0..50).map(call)).await {
        assert_eq!(vote.unwrap(), Vote::granted());
    }
}

#[tokio::test]
async fn locks_work_with_unusual_session_defaults() {
    let server = MySql::start().unwrap();
    let mode = match server.is_mariadb() {
        true => "ANSI,NO_BACKSLASH_ESCAPES,EMPTY_STRING_IS_NULL",
        false => "ANSI,NO_BACKSLASH_ESCAPES",
    };
    let defaults = format!(
        "SET GLOBAL autocommit = 0, GLOBAL time_zone = '+12:45', GLOBAL sql_mode = '{mode}',
            GLOBAL sql_select_limit = 1, GLOBAL sql_safe_updates = 1;
        SET GLOBAL TRANSACTION ISOLATION LEVEL READ UNCOMMITTED"
    );
    server.sql(&defaults).unwrap();
    // Without this parameter, the driver would set the time zone to UTC.
    let url = server.url() + "?timezone=-11:00";
    let [here, there] = [redlock(&url), redlock(&url)];

    let guard = here.lock_all(["a", "b"]).await.unwrap();
    assert!(there.lock("b").try_acquire().await.unwrap().is_none());
    let listed: Vec<_> = there.list("").unwrap().try_collect().await.unwrap();
    assert_eq!(listed.len(), 2);

    // A new counter starts from the server's clock.
    let fence: u64 = there.lock("c").fenced().await.unwrap().fence().into();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    assert!(now.as_micros().abs_diff(fence.into()) < LONG.as_micros());

    let delete = format!("DELETE FROM redlocks WHERE id = {}", key_literal("a"));
    let uncommitted = begin_with(&server, &delete).await;
    assert!(there.is_locked("a").await.unwrap());
    drop(uncommitted);
    assert!(guard.release().await.is_released());
}

#[tokio::test]
async fn locks_work_with_sqlx_url_options() {
    let server = MySql::start().unwrap();
    let other = redlock(&server.url());
    let socket = format!("socket={}", server.sql("SELECT @@socket").unwrap());
    for options in [
        "timezone=%2B08:00",
        "time-zone=SYSTEM",
        "statement-cache-capacity=0",
        "statement-cache-capacity=1",
        "sslmode=disabled",
        &socket,
        "charset=latin1",
        "collation=utf8mb4_bin",
        "charset=binary",
        "charset=latin1&collation=latin1_bin",
        "charset=utf16",
    ] {
        let redlock = redlock(&format!("{}?{options}", server.url()));
        let guard = redlock.lock("café").await.expect(options);
        assert!(other.is_locked("café").await.unwrap(), "{options}");
        assert!(!redlock.is_locked("CAFE").await.unwrap(), "{options}");
        let listed: Vec<_> = redlock.list("").unwrap().try_collect().await.unwrap();
        assert_eq!(listed.len(), 1, "{options}");
        assert!(guard.release().await.is_released(), "{options}");
    }
}
