//! Settings and waits with which no test fails because the machine is busy.

use std::time::{Duration, Instant};

use redlocks::{Redlock, RedlockBuilder};

/// A millisecond.
pub const MS: Duration = Duration::from_millis(1);
/// The time limit for a test that hangs.
pub const LONG: Duration = Duration::from_secs(60);
/// No lock with this TTL expires during a test.
pub const HOUR: Duration = Duration::from_secs(3_600);
/// The round-trip time at which a waiter has a full second to claim a lock reserved for it.
///
/// Reservations scale with latency. On loopback they last 100 ms, so a waiter on a busy machine can
/// miss its turn.
pub const LONG_ROUND_TRIP: Duration = Duration::from_millis(125);

/// A builder with a long TTL and long timeouts.
pub fn builder() -> RedlockBuilder {
    let builder = Redlock::builder().ttl(HOUR);
    builder.node_timeout(LONG).timeout(LONG)
}

/// Waits for a condition.
///
/// # Panics
///
/// After [`LONG`].
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < LONG, "not within {LONG:?}: {description}");
        tokio::time::sleep(10 * MS).await;
    }
}
