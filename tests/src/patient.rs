//! Settings and waits with which no test fails because the machine is busy.

use std::time::{Duration, Instant};

use redlocks::{Redlock, RedlockBuilder};

/// A millisecond.
pub const MS: Duration = Duration::from_millis(1);
/// The time limit for a test that hangs.
pub const LONG: Duration = Duration::from_secs(60);
/// No lock with this TTL expires during a test.
pub const HOUR: Duration = Duration::from_secs(3_600);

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
