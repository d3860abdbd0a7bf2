use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The upper bound of the measured node timeout.
pub(crate) const LONGEST_NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The lower bound of the measured node timeout. Even a fast node can take this long on a busy
/// machine.
pub(crate) const SHORTEST_NODE_TIMEOUT: Duration = Duration::from_millis(100);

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
}
