//! Nodes from a URL and from a configuration of `fred`.

use std::time::Duration;

use fred::types::{RespVersion, config::Config};
use futures::StreamExt;
use redlock_core::{KeyState, LockNode, Notification, Refusal, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{PATIENCE, clients::fred_config, patient},
    server::Server,
};
use tokio::time::timeout;

use super::{node, open};
use crate::helpers::{HOUR, exists, has_ttl, resource, token, ttl};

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
        ..fred_config(server)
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
        let name = resource(node.label());
        let mine = token("mine");
        let theirs = token("theirs");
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
            let left = left(refused).unwrap();
            let all = Duration::from_millis(2 * HOUR);
            assert!(left > all - PATIENCE && left <= all, "{left:?}");
        }
        match node.inspect(&name).await.unwrap() {
            KeyState::Held {
                token, remaining, ..
            } => {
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
    let mine = token("mine");
    let theirs = token("theirs");
    for (number, sender) in nodes.iter().enumerate() {
        let name = resource(&format!("r{number}"));
        let mut all = Vec::new();
        for receiver in &nodes {
            let elsewhere = receiver
                .subscribe_to(&resource("elsewhere"), None)
                .await
                .unwrap();
            all.push((receiver.subscribe_to(&name, None).await.unwrap(), elsewhere));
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
