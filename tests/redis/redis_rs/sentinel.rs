//! The constructors for sentinels, with their logins and errors.

use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::{PATIENCE, patient},
    server::{Options, Sentinel},
};

use crate::helpers::{HOUR, RETURN, exists, resource, token, ttl, until, votes};

fn node(deployment: &Sentinel) -> RedisNode {
    patient(RedisNode::sentinel(Sentinel::NAME, deployment.urls()).unwrap())
}

#[tokio::test]
async fn the_node_is_the_master_that_the_sentinels_name() {
    let deployment = Sentinel::start(1, 3).unwrap();
    let node = node(&deployment);
    assert_eq!(node.label(), "sentinel:main");
    let name = resource("r");
    let mine = token("mine");
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert!(exists(deployment.master().unwrap(), "r"));
    assert_eq!(
        node.extend(&name, &mine, ttl(2 * HOUR)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());
    assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
    assert!(node.info().server_id().is_some());
}

#[tokio::test]
async fn without_sentinels_the_node_is_unreachable() {
    let mut deployment = Sentinel::start(0, 1).unwrap();
    let node = node(&deployment);
    let name = resource("r");
    let mine = token("mine");
    deployment.sentinels()[0].kill();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error
            .to_string()
            .contains("none of its sentinels has answered"),
        "{error}"
    );
    deployment.sentinels()[0].restart().unwrap();
    until(RETURN, || votes(&node)).await;

    let unknown = patient(RedisNode::sentinel("unknown", deployment.urls()).unwrap());
    let error = unknown.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    let words = "sentinel:unknown rejected the request: its sentinels know no master of this name";
    assert_eq!(error.to_string(), words);
}

#[tokio::test]
async fn sentinels_and_master_have_separate_passwords() {
    let of_servers = Options::new().password("secret");
    let of_sentinels = Options::new().password("w0rd");
    let deployment = Sentinel::with(0, 1, &of_servers, &of_sentinels).unwrap();
    let urls = deployment.urls();
    let open = |master| patient(RedisNode::sentinel_with(Sentinel::NAME, &urls, master).unwrap());
    let node = open("redis://:secret@master/3");
    assert!(votes(&node).await);
    let name = resource("r");
    let mine = token("mine");
    let error = open("redis://:w0rd@master")
        .acquire(&name, &mine, ttl(HOUR))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");

    let keyless = [format!(
        "redis://127.0.0.1:{}",
        deployment.urls()[0].rsplit(':').next().unwrap()
    )];
    let node = RedisNode::sentinel_with(Sentinel::NAME, keyless, "redis://:secret@master").unwrap();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert!(
        error
            .to_string()
            .contains("none of its sentinels has answered"),
        "{error}"
    );
}

#[test]
fn invalid_urls_are_reported_when_the_node_is_created() {
    let none: [&str; 0] = [];
    let error = RedisNode::sentinel("m", none).unwrap_err().to_string();
    assert_eq!(
        error,
        "the url of the node is missing: there must be at least one"
    );
    let error = RedisNode::sentinel("m", ["redis://h", "http://:secret@h"])
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("url 2 does not start with"), "{error}");
    let error = RedisNode::sentinel_with("m", ["redis://h"], "h")
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node does not start with"),
        "{error}"
    );
    let error = RedisNode::sentinel_with("m", ["redis://h"], "unix:///s")
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node is that of a socket"),
        "{error}"
    );
    let error = RedisNode::sentinel("", ["redis://h"])
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the url of the node is for a master without a name"),
        "{error}"
    );
}

#[tokio::test]
async fn more_than_half_of_the_sentinels_must_name_the_same_master() {
    let one = Sentinel::start(0, 2).unwrap();
    let other = Sentinel::start(0, 1).unwrap();
    let urls = [other.urls(), one.urls()].concat();
    let acquire = async |urls: &[String], name: &str| {
        let node = patient(RedisNode::sentinel(Sentinel::NAME, urls).unwrap());
        node.acquire(&resource(name), &token("mine"), ttl(HOUR))
            .await
    };
    // Both checks retry, because a sentinel that answers late on a busy machine is not counted.
    until(PATIENCE, || async {
        acquire(&urls[..2], "tie")
            .await
            .is_err_and(|error| error.to_string().contains("disagree"))
    })
    .await;
    until(PATIENCE, || async {
        acquire(&urls, "r").await.is_ok() && one.master().is_ok_and(|master| exists(master, "r"))
    })
    .await;
}
