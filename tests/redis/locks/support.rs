//! Provides server setup, timeouts and polling helpers for the lock tests.

use std::time::Duration;

use redlocks::{Guard, Redlock};
use redlocks_tests::{
    server::{Server, Servers},
    timeouts::wait_until,
};

pub(crate) const MS: Duration = Duration::from_millis(1);
/// A node timeout that a healthy server meets even on a loaded machine.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait before concluding that a test has hung.
pub(crate) const LONG: Duration = Duration::from_secs(60);

pub(crate) fn five_servers() -> Servers {
    Servers::start(5).unwrap()
}

/// Waits until a lock has been renewed `count` times.
pub(crate) async fn wait_for_renewals(guard: &Guard, count: usize) {
    for _ in 0..count {
        let end = guard.lease().valid_until();
        let is_renewed = async || {
            guard.check().unwrap();
            guard.lease().valid_until() != end
        };
        wait_until("the lock is renewed", is_renewed).await;
    }
}

/// Returns the total number of keys across `servers`.
pub(crate) fn count_keys(servers: &[Server]) -> u64 {
    servers
        .iter()
        .map(|server| server.keys().unwrap().len() as u64)
        .sum()
}

/// Builds a client with a TTL and node timeout generous enough for a loaded machine.
pub(crate) fn client(url: &str) -> Redlock {
    let builder = redlocks::builder(url).unwrap().ttl(10 * LONG);
    builder.node_timeout(NODE_TIMEOUT).build().unwrap()
}
