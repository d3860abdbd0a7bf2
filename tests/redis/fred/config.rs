//! Verifies config validation and RESP3 support for nodes built from a `fred` `Config`, using a
//! real Redis server. The conformance suite covers these nodes with RESP2.

use fred::types::{RespVersion, config::Config};
use redlock_core::LockNode;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::{clients::fred_config, with_test_timeouts},
    server::Server,
};

use super::node;
use crate::support::notifications::{acquire_and_release, next, release_notification, subscribe};

#[tokio::test]
async fn resp2_and_resp3_nodes_notify_each_other() {
    let server = Server::start().unwrap();
    let config = Config {
        version: RespVersion::RESP3,
        ..fred_config(&server)
    };
    let resp3 = with_test_timeouts(FredNode::new(config).unwrap());
    let resp2 = node(&server);
    for (name, sender, receiver) in [("a", &resp2, &resp3), ("b", &resp3, &resp2)] {
        let mut notifications = subscribe(receiver, name).await.unwrap();
        acquire_and_release(sender, name).await;
        assert_eq!(next(&mut notifications).await, release_notification(name));
    }
    assert_eq!(
        resp3.info().server_id().unwrap(),
        resp2.info().server_id().unwrap()
    );
}

#[test]
fn invalid_config_is_rejected_at_construction() {
    let settings = Config {
        username: Some("u".into()),
        ..Config::default()
    };
    let error = FredNode::new(settings).unwrap_err();
    assert_eq!(
        error.to_string(),
        "configuration field `username` has no effect without a `password`"
    );
}
