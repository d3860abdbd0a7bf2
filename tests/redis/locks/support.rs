//! Servers, time limits, and waiting for conditions.

use std::time::{Duration, Instant};

use redlocks::Guard;
use redlocks_tests::server::{Server, Servers};

pub(crate) const MS: Duration = Duration::from_millis(1);
/// The node timeout of these tests. It is longer than a healthy server takes on a busy machine.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for a test that hangs.
pub(crate) const LONG: Duration = Duration::from_secs(60);

pub(crate) fn five() -> Servers {
    Servers::start(5).unwrap()
}

/// Waits until a lock has been renewed `count` times.
pub(crate) async fn wait_for_renewals(guard: &Guard, count: usize) {
    for _ in 0..count {
        let end = guard.lease().valid_until();
        let is_renewed = || {
            guard.check().unwrap();
            guard.lease().valid_until() != end
        };
        wait_until("the lock is renewed", is_renewed).await;
    }
}

/// Waits for a condition. Panics after [`LONG`].
pub(crate) async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < LONG, "not within {LONG:?}: {description}");
        tokio::time::sleep(10 * MS).await;
    }
}

/// The number of keys on these servers.
pub(crate) fn count_keys(servers: &[Server]) -> u64 {
    servers
        .iter()
        .map(|server| server.keys().unwrap().len() as u64)
        .sum()
}
