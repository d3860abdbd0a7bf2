//! Verifies TLS certificate validation with the `redis` crate against a real Redis server.

use std::{env, process::Command};

use futures::StreamExt;
use redlock_testkit::NodeExt;
use redlocks::{adapter::UrlProblem, redis_rs::RedisNode};
use redlocks_tests::{adapter::TEST_TIMEOUT, server::Options};
use tokio::time::timeout;

use super::open;
use crate::support::{assert_url_problem, grants_lock, resource};

#[test]
fn url_cannot_disable_certificate_verification() {
    for url in [
        "rediss://:secret@h/#insecure",
        "valkeys://:secret@h/1#insecure",
    ] {
        assert_url_problem(url, RedisNode::open(url).unwrap_err(), UrlProblem::Insecure);
    }
}

/// A node opened from a TLS URL trusts the system's root certificates. The test sets them through
/// an environment variable, so the node runs in a child process.
#[tokio::test]
async fn tls_url_uses_system_root_certificates() {
    const URL: &str = "REDLOCKS_TEST_TLS_URL";
    let Ok(url) = env::var(URL) else {
        let server = Options::new().tls().start().unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child
            .arg("redis_rs::tls::tls_url_uses_system_root_certificates")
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
    // This reaches the same server through an address that its certificate doesn't cover.
    let error = open(&url.replace("127.0.0.1", "0.0.0.0"))
        .check()
        .await
        .unwrap_err();
    let expected = r#"not valid for name "0.0.0.0": connect with a hostname"#;
    assert!(error.to_string().contains(expected), "{error}");
}
