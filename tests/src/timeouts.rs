//! Generous timeouts, so that tests pass on a loaded machine.

use std::time::{Duration, Instant};

use redlock_core::{Redlock, RedlockBuilder};

/// One millisecond.
pub const MS: Duration = Duration::from_millis(1);
/// How long to wait before concluding that a test has hung.
pub const LONG: Duration = Duration::from_secs(60);
/// A TTL long enough that no lock expires during a test.
pub const HOUR: Duration = Duration::from_secs(3_600);
/// The round-trip time at which a waiter has a full second to claim a lock reserved for it.
///
/// Reservations scale with latency. On loopback they last 100 ms, so a waiter on a busy machine can
/// miss its turn.
pub const LONG_ROUND_TRIP: Duration = Duration::from_millis(125);

/// Returns a builder with a long TTL and long timeouts.
pub fn builder() -> RedlockBuilder {
    let builder = Redlock::builder().ttl(HOUR);
    builder.node_timeout(LONG).timeout(LONG)
}

/// Polls `condition` until it returns `true`.
///
/// # Panics
///
/// Panics if that takes longer than [`LONG`].
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(
            start.elapsed() < LONG,
            "timed out after {LONG:?} waiting until {description}"
        );
        tokio::time::sleep(10 * MS).await;
    }
}

/// Like [`wait_until`], but blocks the current thread.
///
/// # Panics
///
/// Panics if `condition` doesn't return `true` within [`LONG`].
pub fn block_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < LONG,
            "timed out after {LONG:?} waiting until {description}"
        );
        std::thread::sleep(5 * MS);
    }
}
