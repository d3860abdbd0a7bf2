//! Verifies `rediss://` connections to a real Redis server, using certificates generated for each
//! test.

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, KeyState, LockNode};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, adapter::TEST_TIMEOUT, each_adapter, server::Options};
use tokio::time::timeout;

use crate::support::{RECOVERY_TIMEOUT, assert_eventually, grants_lock, resource};

each_adapter!(untrusted_tls_certificate_is_rejected);
async fn untrusted_tls_certificate_is_rejected(adapter: Adapter) {
    let server = Options::new().tls().start().unwrap();
    let error = adapter
        .open(&server.url())
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent);
    assert!(
        error.to_string().contains("invalid peer certificate"),
        "{error}"
    );
}

each_adapter!(tls_node_locks_subscribes_and_reconnects);
async fn tls_node_locks_subscribes_and_reconnects(adapter: Adapter) {
    let mut server = Options::new().tls().start().unwrap();
    let node = adapter.node(&server);
    assert_eq!(node.label(), format!("127.0.0.1:{}", server.port()));
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert!(grants_lock(&node).await);
    assert!(node.info().server_id().is_some());
    let name = resource("r");
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
    server.restart().unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_none()
    );
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert_eventually(RECOVERY_TIMEOUT, || async {
        node.subscribe_to(&name, None).await.is_ok()
    })
    .await;
}
