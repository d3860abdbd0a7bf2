//! Computes an upper bound on the time between attempts while a resource is free. The bound is
//! derived from the waiting rules ([`WaitPlan`](redlock_core::rules::WaitPlan)) and the scenario's
//! settings.

use std::time::Duration;

use redlock_core::Moment;

use super::settings::{MS, Notifications, SECOND, WaitSettings};

#[derive(Clone, Copy, Debug)]
pub(super) struct MaxWait {
    /// The part of the bound that doesn't depend on failed attempts or subscription disconnects.
    base: Duration,
    /// The largest round-trip time that a client may have measured.
    measured_round_trip: Duration,
    /// How long it takes to subscribe.
    round_trip: Duration,
    /// With unreliable notifications, the wait is measured from when the last key expires.
    pub(super) notifications: Notifications,
}

impl MaxWait {
    /// Returns the bound that applies while faults are being injected.
    pub(super) fn during_faults(settings: &WaitSettings) -> Self {
        match settings.notifications {
            Notifications::Reliable => Self::with_notifications(
                settings,
                settings.network.max_latency,
                settings.node_timeout,
            ),
            Notifications::Unreliable => Self::without_notifications(settings),
        }
    }

    /// Returns the bound that applies once all faults are healed.
    pub(super) fn after_faults(settings: &WaitSettings) -> Self {
        let latency = redlock_testkit::Network::default().max_latency;
        Self::with_notifications(settings, latency, settings.node_timeout)
    }

    /// Returns the maximum time from a release, or any client's last attempt, until some client
    /// retries. This is the sum of:
    ///
    /// 1. the release and its notification;
    /// 2. an in-flight attempt, its cleanup, and that client's first subscription;
    /// 3. a round trip for the other nodes' notifications, plus up to one more as jitter for a
    ///    waiter without a ticket.
    fn with_notifications(
        settings: &WaitSettings,
        latency: Duration,
        node_timeout: Duration,
    ) -> Self {
        let round_trip = latency * 2;
        let measured_round_trip = match settings.notifications {
            Notifications::Reliable => round_trip.max(MS),
            // The client's estimate may still include measurements from when the nodes were slow.
            Notifications::Unreliable => node_timeout.max(MS),
        };
        let notified = round_trip + measured_round_trip * 2;
        let in_flight_attempt = round_trip * 3;
        let base = notified + in_flight_attempt + MS * 2;
        Self {
            base,
            measured_round_trip,
            round_trip,
            notifications: Notifications::Reliable,
        }
    }

    /// Returns the maximum time from the last key's expiry, or a client's last attempt, until that
    /// client retries. This is the sum of:
    ///
    /// * four node timeouts, one each for an in-flight attempt, its cleanup, a subscription that
    ///   gets no response, and a release by another task in the same process;
    /// * the latency of the reply that reports the key's remaining TTL, plus clock drift;
    /// * one retry delay, for attempts that fail to reach a quorum.
    fn without_notifications(settings: &WaitSettings) -> Self {
        let latency = settings.network.max_latency.max(settings.network.max_spike);
        let drift = settings.ttl.mul_f64(0.02);
        let delay = settings.max_retry_delay;
        // Nodes round the remaining TTL to whole milliseconds.
        let base = settings.node_timeout * 4 + latency + drift + delay + MS * 4;
        Self {
            base,
            measured_round_trip: settings.node_timeout,
            // This bound doesn't depend on how long it takes to resubscribe.
            round_trip: Duration::ZERO,
            notifications: Notifications::Unreliable,
        }
    }

    /// Returns the bound after the given failed attempts and subscription disconnects. The backoff
    /// doubles after each split vote.
    pub(super) fn after(&self, attempts: u32, disconnects: &Disconnects) -> Duration {
        let split_vote = (self.measured_round_trip * 4)
            .saturating_mul(1 << attempts.min(16))
            .min(MAX_SPLIT_VOTE_BACKOFF);
        let reconnect = match self.notifications {
            Notifications::Reliable => disconnects.delay(),
            Notifications::Unreliable => Duration::ZERO,
        };
        let limit = self.base
            + if attempts > 0 {
                split_vote
            } else {
                Duration::ZERO
            };
        let reconnect = if reconnect.is_zero() {
            reconnect
        } else {
            reconnect + self.round_trip
        };
        let limit = limit + reconnect;
        limit + limit / 50
    }
}

/// Counts consecutive subscription disconnects.
///
/// A client reconnects within 20 ms, and that delay doubles for each consecutive subscription that
/// lasted less than a second. This can include the initial subscription, made when the wait began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Disconnects {
    count: u32,
    last: Moment,
}

impl Disconnects {
    pub(super) fn add(&mut self, now: Moment) {
        // The client may have reconnected at any point during the backoff.
        let was_stable = now.duration_since(self.last) > self.delay() + STABLE_AFTER;
        self.count = if was_stable { 1 } else { self.count + 1 };
        self.last = now;
    }

    fn delay(&self) -> Duration {
        match self.count.checked_sub(1) {
            Some(doublings) => INITIAL_RECONNECT_DELAY * (1 << doublings.min(16)),
            None => Duration::ZERO,
        }
    }
}

const MAX_SPLIT_VOTE_BACKOFF: Duration = Duration::from_millis(500);
/// The initial delay before a client reconnects its subscriptions.
const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// A connection that lasts this long resets the reconnect backoff. Includes the time to subscribe.
const STABLE_AFTER: Duration = Duration::from_millis(1100);
/// One of the competing clients must acquire the lock within this many attempts.
pub(super) const MAX_ATTEMPTS: u32 = 100;
pub(super) const LIVENESS_TIMEOUT: Duration = SECOND.saturating_mul(300);
