//! The checks of certificates by the `redis` crate.

use std::{env, process::Command};

use futures::StreamExt;
use redlock_testkit::NodeExt;
use redlocks::{adapter::UrlProblem, redis_rs::RedisNode};
use redlocks_tests::{adapter::TEST_TIMEOUT, server::Options};
use tokio::time::timeout;

use super::open;
use crate::support::{assert_url_problem, grants_lock, resource};

#[test]
fn a_url_without_verification_of_the_certificate_is_invalid() {
    for url in [
        "rediss://:secret@h/#insecure",
        "valkeys://:secret@h/1#insecure",
    ] {
        assert_url_problem(url, RedisNode::open(url).unwrap_err(), UrlProblem::Insecure);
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
            .arg("redis_rs::tls::a_url_uses_the_certificates")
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
    let node = open(&url);
    let name = resource("r");
    assert!(grants_lock(&node).await);
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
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
