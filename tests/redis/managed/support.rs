//! Provides client and URL helpers for the managed Redis, Cluster and Sentinel tests.

use std::{sync::Mutex, time::Duration};

use redlocks::{
    Redlock,
    node::{LockNode, Ttl},
    observe::{Observer, Warning},
};
use redlocks_tests::{
    adapter::TEST_TIMEOUT,
    server::{Cluster, Sentinel, Server},
};

/// Records the text of each warning.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    pub(crate) fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

impl Observer for Warnings {
    fn warning(&self, warning: &Warning) {
        self.0.lock().unwrap().push(warning.to_string());
    }
}

pub(crate) fn hour() -> Ttl {
    Ttl::new(Duration::from_secs(3600)).unwrap()
}

/// Builds a `Redlock` with the default ten-second TTL and a five-second node timeout.
pub(crate) fn redlock(node: impl LockNode) -> Redlock {
    Redlock::builder()
        .node(node)
        .node_timeout(Duration::from_secs(5))
        .build()
        .unwrap()
}

pub(crate) fn cluster_url(cluster: &Cluster) -> String {
    format!(
        "redis-cluster://127.0.0.1:{}?node=127.0.0.1:{}",
        cluster[0].port(),
        cluster[1].port()
    )
}

/// Returns the deployment's Sentinel URL, with `credentials` inserted before the host.
pub(crate) fn sentinel_url(deployment: &mut Sentinel, credentials: &str) -> String {
    let port = deployment.sentinels()[0].port();
    format!(
        "redis-sentinel://{credentials}127.0.0.1:{port}?sentinelServiceName={}",
        Sentinel::NAME
    )
}

/// Returns whether any client is subscribed to release notifications on `server`.
pub(crate) fn has_subscriber(server: &Server) -> bool {
    !server
        .cmd::<Vec<String>>(&["PUBSUB", "CHANNELS", "redlocks:*"])
        .unwrap()
        .is_empty()
}

/// Asserts that a lock/unlock cycle like the one in the README succeeds.
pub(crate) async fn assert_lock_cycle_works(redlock: &Redlock) {
    let guard = redlock
        .lock("nightly-report")
        .timeout(TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(guard.release().await.is_released());
}
