//! `rediss://`, with certificates that are created for the test.

use std::{env, process::Command};

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode};
use redlock_redis_rs::{RedisNode, UrlProblem};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Options;
use tokio::time::timeout;

use crate::common::{PATIENCE, RETURN, expect_problem, node, open, resource, until, votes};

#[tokio::test]
async fn an_untrusted_certificate_is_an_error() {
    let server = Options::new().tls().start().unwrap();
    let error = open(&server.url())
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(error.to_string().contains("certificate"), "{error}");
}

#[tokio::test]
async fn a_node_with_tls_votes_and_receives_notifications_also_after_a_restart() {
    let mut server = Options::new().tls().start().unwrap();
    let node = node(&server);
    assert_eq!(node.label(), format!("127.0.0.1:{}", server.port()));
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert!(votes(&node).await);
    assert!(node.info().server_id().is_some());
    let name = resource("r");
    let mut notifications = node.subscribe(&name).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
    server.restart().unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_none()
    );
    until(RETURN, || votes(&node)).await;
    until(RETURN, || async { node.subscribe(&name).await.is_ok() }).await;
}

#[test]
fn a_url_without_verification_of_the_certificate_is_invalid() {
    for url in [
        "rediss://:secret@h/#insecure",
        "valkeys://:secret@h/1#insecure",
    ] {
        expect_problem(url, RedisNode::open(url).unwrap_err(), UrlProblem::Insecure);
    }
}

/// The environment names the root certificates, so the node runs in a child process.
#[tokio::test]
async fn a_url_uses_the_certificates_of_the_system() {
    const URL: &str = "REDLOCKS_TEST_TLS_URL";
    let Ok(url) = env::var(URL) else {
        let server = Options::new().tls().start().unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child
            .arg("tls::a_url_uses_the_certificates")
            .env(URL, server.url());
        let output = child
            .env("SSL_CERT_FILE", server.certificate().unwrap())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        return assert!(
            output.status.success() && text.contains(" 1 passed"),
            "{text}"
        );
    };
    let (node, name) = (open(&url), resource("r"));
    assert!(votes(&node).await);
    let mut notifications = node.subscribe(&name).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
    // This is the same server, but its certificate does not have this address.
    let error = open(&url.replace("127.0.0.1", "0.0.0.0"))
        .check()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
}
