//! Verifies Sentinel URLs, authentication and discovery errors with the `redis` crate against a
//! real Sentinel deployment.

use redlock_core::{Delivery, FailureKind, LockNode};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, sentinel_url, with_test_timeouts},
    server::{Options, Sentinel},
};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, exists, grants_lock, resource, token, ttl,
};

fn open(url: &str) -> RedisNode {
    with_test_timeouts(RedisNode::open(url).unwrap())
}

fn node(deployment: &Sentinel) -> RedisNode {
    open(&sentinel_url(Sentinel::NAME, &deployment.urls()))
}

#[tokio::test]
async fn unreachable_sentinel_and_unknown_master_name_are_errors() {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let node = node(&deployment);
    assert_eq!(node.label(), "sentinel:main");
    let name = resource("r");
    let mine = token("mine");
    deployment.sentinels()[0].kill();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error.to_string().contains("no sentinel responded"),
        "{error}"
    );
    deployment.sentinels()[0].restart().unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;

    let unknown = open(&sentinel_url("unknown", &deployment.urls()));
    let error = unknown.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    let expected = "sentinel:unknown rejected the request: the sentinels do not monitor a master with this name";
    assert_eq!(error.to_string(), expected);
}

#[tokio::test]
async fn sentinels_and_master_have_separate_passwords() {
    let server_options = Options::new().password("secret");
    let sentinel_options = Options::new().password("w0rd");
    let deployment = Sentinel::with(0, 1, &server_options, &sentinel_options).unwrap();
    let url = sentinel_url(Sentinel::NAME, &deployment.urls()).replace("://", "://:secret@");
    let node = open(&url.replace('?', "/3?"));
    assert!(grants_lock(&node).await);
    let name = resource("r");
    let mine = token("mine");
    let error = open(&url.replace(":secret@", ":w0rd@"))
        .acquire(&name, &mine, ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");

    let node = open(&url.replace("&sentinelPassword=w0rd", ""));
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert!(
        error.to_string().contains("no sentinel responded"),
        "{error}"
    );
}

#[tokio::test]
async fn sentinel_majority_must_agree_on_master() {
    let one = Sentinel::start(0, 2).unwrap();
    let other = Sentinel::start(0, 1).unwrap();
    let urls = [other.urls(), one.urls()].concat();
    let acquire = async |urls: &[String], name: &str| {
        let node = open(&sentinel_url(Sentinel::NAME, urls));
        node.acquire(&resource(name), &token("mine"), ttl(HOUR))
            .await
    };
    // Retry both checks, because on a loaded machine a sentinel may respond too late to count.
    assert_eventually(TEST_TIMEOUT, || async {
        acquire(&urls[..2], "tie")
            .await
            .is_err_and(|error| error.to_string().contains("disagree"))
    })
    .await;
    assert_eventually(TEST_TIMEOUT, || async {
        acquire(&urls, "r").await.is_ok() && one.master().is_ok_and(|master| exists(master, "r"))
    })
    .await;
}
