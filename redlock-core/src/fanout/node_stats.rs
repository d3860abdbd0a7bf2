use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use crate::{
    held::{LONGEST_NODE_TIMEOUT, SHORTEST_NODE_TIMEOUT},
    runtime::locked,
    types::{ConfigError, Fence, Resource},
};

/// How long a majority of nodes takes to answer, averaged over the last attempts.
///
/// The estimate scales the node timeout and the backoff between competing clients. Safety does not
/// depend on it.
#[derive(Debug, Default)]
pub(crate) struct RttEstimate {
    nanos: AtomicU64,
}

impl RttEstimate {
    /// The cap on one sample. Longer times come from outages or process pauses, not from latency.
    const MAX_NANOS: u64 = 125_000_000;

    pub(crate) fn record(&self, time: Duration) {
        let time = u64::try_from(time.as_nanos())
            .unwrap_or(u64::MAX)
            .clamp(1, Self::MAX_NANOS);
        // A concurrent update may be overwritten, which is acceptable for an estimate.
        let old = self.nanos.load(Ordering::Relaxed);
        let new = if old == 0 {
            time
        } else {
            old - old / 8 + time / 8
        };
        self.nanos.store(new.max(1), Ordering::Relaxed);
    }

    /// Forgets all measurements, because the nodes have become much slower.
    pub(crate) fn reset(&self) {
        self.nanos.store(0, Ordering::Relaxed);
    }

    /// How long to wait for an answer. Before the first measurement, this allows for distant nodes.
    pub(crate) fn node_timeout(&self) -> Duration {
        match self.nanos.load(Ordering::Relaxed) {
            0 => LONGEST_NODE_TIMEOUT,
            nanos => {
                Duration::from_nanos(nanos * 8).clamp(SHORTEST_NODE_TIMEOUT, LONGEST_NODE_TIMEOUT)
            }
        }
    }

    /// The estimated round-trip time, or one millisecond before the first measurement.
    pub(crate) fn round_trip(&self) -> Duration {
        match self.nanos.load(Ordering::Relaxed) {
            0 => Duration::from_millis(1),
            nanos => Duration::from_nanos(nanos),
        }
    }
}

/// The latest known fencing tokens of recently used resources.
///
/// The highest counter seen is sent as a hint, so that all nodes choose the same next token. The
/// last token issued is used to detect that the nodes have lost their counters.
#[derive(Debug, Default)]
pub(crate) struct FenceCache(Mutex<HashMap<Resource, KnownFence>>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KnownFence {
    /// The largest counter that a node has reported.
    pub(crate) highest_seen: Fence,
    /// The largest fence of a lock that this process has held.
    pub(crate) last_issued: Fence,
}

impl FenceCache {
    /// Limits the cache to a few hundred kilobytes.
    const MAX_RESOURCES: usize = 4096;

    pub(crate) fn get(&self, resource: &Resource) -> KnownFence {
        locked(&self.0).get(resource).copied().unwrap_or_default()
    }

    /// Records a counter that a node has reported.
    pub(crate) fn seen(&self, resource: &Resource, fence: Fence) {
        self.change(resource, |known| {
            known.highest_seen = known.highest_seen.max(fence)
        });
    }

    /// Records the fencing token of a lock that this process has acquired.
    pub(crate) fn issued(&self, resource: &Resource, fence: Fence) {
        self.change(resource, |known| {
            known.last_issued = known.last_issued.max(fence)
        });
    }

    fn change(&self, resource: &Resource, change: impl FnOnce(&mut KnownFence)) {
        let mut fences = locked(&self.0);
        if fences.len() >= Self::MAX_RESOURCES && !fences.contains_key(resource) {
            // The cache is full. The next attempt on each evicted resource has no hint, and cannot
            // detect lost counters.
            fences.clear();
        }
        change(fences.entry(resource.clone()).or_default());
    }
}

/// Rejects a fencing token that is implausibly large.
///
/// Counters start at the Unix time in microseconds and grow more slowly than the clock, so a
/// genuine token is never far ahead of it. Without this check, one faulty node or client could push
/// the counters to their maximum.
#[expect(
    clippy::disallowed_methods,
    reason = "counters follow the calendar, not the clock of the runtime"
)]
pub(crate) fn check_fence(fence: Fence) -> Result<(), ConfigError> {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let ahead = Duration::from_micros(fence.get()).saturating_sub(now);
    if ahead <= MAX_FENCE_AHEAD {
        return Ok(());
    }
    let days = ahead.as_secs() / (24 * 3600);
    Err(ConfigError::new(format!(
        "the fencing token {fence} is {days} days ahead of the clock of this machine"
    )))
}

/// A counter can be one day ahead of the clock of its node, because nodes accept such fences from
/// clients. The second day allows for a difference between that clock and the local one.
const MAX_FENCE_AHEAD: Duration = Duration::from_secs(2 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_measurements_and_survives_a_hiccup() {
        let rtt = RttEstimate::default();
        assert_eq!(rtt.round_trip(), Duration::from_millis(1));
        rtt.record(Duration::from_micros(200));
        assert_eq!(rtt.round_trip(), Duration::from_micros(200));
        rtt.record(Duration::from_micros(1000));
        assert_eq!(rtt.round_trip(), Duration::from_micros(300));
        for _ in 0..40 {
            rtt.record(Duration::from_micros(200));
        }
        assert!(
            rtt.round_trip() < Duration::from_micros(205),
            "{:?}",
            rtt.round_trip()
        );
        rtt.record(Duration::MAX);
        assert!(rtt.round_trip() < Duration::from_millis(16));
        rtt.record(Duration::ZERO);
    }

    #[test]
    fn the_node_timeout_is_eight_round_trips_and_at_least_100_ms() {
        let rtt = RttEstimate::default();
        assert_eq!(
            rtt.node_timeout(),
            Duration::from_secs(1),
            "nothing is known yet"
        );
        for (round_trip, timeout) in [(1, 100), (12, 100), (40, 320), (125, 1000), (2000, 1000)] {
            rtt.reset();
            rtt.record(Duration::from_millis(round_trip));
            assert_eq!(rtt.node_timeout(), Duration::from_millis(timeout));
        }
    }

    #[test]
    fn the_largest_fences_are_kept_for_a_limited_number_of_resources() {
        let resource = |number: usize| Resource::new(number.to_string()).unwrap();
        let fences = FenceCache::default();
        fences.issued(&resource(0), Fence::new(7));
        fences.issued(&resource(0), Fence::new(5));
        fences.seen(&resource(0), Fence::new(9));
        let known = fences.get(&resource(0));
        assert_eq!(
            (known.highest_seen, known.last_issued),
            (Fence::new(9), Fence::new(7))
        );
        for number in 1..FenceCache::MAX_RESOURCES {
            fences.seen(&resource(number), Fence::new(1));
        }
        assert_eq!(fences.get(&resource(0)).last_issued, Fence::new(7));
        fences.seen(&resource(FenceCache::MAX_RESOURCES), Fence::new(1));
        assert_eq!(fences.get(&resource(0)).last_issued, Fence::default());
        assert_eq!(locked(&fences.0).len(), 1);
    }
}
