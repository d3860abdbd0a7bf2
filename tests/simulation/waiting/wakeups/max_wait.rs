//! The longest time that can pass between two attempts while a resource is free. It follows from
//! the rules of waiting ([`WaitPlan`](redlock_core::rules::WaitPlan)) and from the settings of the
//! scenario.

use std::time::Duration;

use redlock_core::Moment;

use super::settings::{MS, Notifications, SECOND, WaitSettings};

#[derive(Clone, Copy, Debug)]
pub(super) struct MaxWait {
    /// The part of the limit that does not depend on failed attempts or cut subscriptions.
    base: Duration,
    /// The largest round-trip time that a client may have measured.
    measured_round_trip: Duration,
    /// The time that a subscription takes.
    round_trip: Duration,
    /// With unreliable notifications, the time starts when the last key expires.
    pub(super) notifications: Notifications,
}

impl MaxWait {
    /// The limit while faults occur.
    pub(super) fn of(settings: &WaitSettings) -> Self {
        match settings.notifications {
            Notifications::Reliable => Self::with_notifications(
                settings,
                settings.network.max_latency,
                settings.node_timeout,
            ),
            Notifications::Unreliable => Self::without_notifications(settings),
        }
    }

    /// The limit after all faults have ended.
    pub(super) fn after_faults(settings: &WaitSettings) -> Self {
        let latency = redlock_testkit::Network::default().max_latency;
        Self::with_notifications(settings, latency, settings.node_timeout)
    }

    /// The longest time from a release, or from any client's last attempt, until some client makes
    /// the next attempt. It is the sum of:
    ///
    /// 1. the release and its notification;
    /// 2. an attempt that has already begun, its cleanup, and the first subscription of its client;
    /// 3. a round trip for the notifications of the other nodes, and a random one for a waiter
    ///    without a ticket.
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
        let begun_attempt = round_trip * 3;
        let base = notified + begun_attempt + MS * 2;
        Self {
            base,
            measured_round_trip,
            round_trip,
            notifications: Notifications::Reliable,
        }
    }

    /// The longest time from the expiry of the last key, or from a client's last attempt, until
    /// that client makes its next attempt. It is the sum of:
    ///
    /// * four node timeouts: for an attempt that has already begun, its cleanup, a subscription
    ///   without an answer, and the release of another task in the same process;
    /// * the latency of the reply that reports the key's remaining TTL, plus clock drift;
    /// * a pause of the retry policy, for attempts that too few nodes answer.
    fn without_notifications(settings: &WaitSettings) -> Self {
        let latency = settings.network.max_latency.max(settings.network.max_spike);
        let clocks = settings.ttl.mul_f64(0.02);
        let pause = settings.longest_pause;
        // Nodes round remaining times to milliseconds.
        let base = settings.node_timeout * 4 + latency + clocks + pause + MS * 4;
        Self {
            base,
            measured_round_trip: settings.node_timeout,
            // This limit does not depend on the time to resubscribe.
            round_trip: Duration::ZERO,
            notifications: Notifications::Unreliable,
        }
    }

    /// The limit after this many failed attempts and these subscription cuts. The pause doubles
    /// after each split vote.
    pub(super) fn after(&self, attempts: u32, cuts: &SubscriptionCuts) -> Duration {
        let split_vote = (self.measured_round_trip * 4)
            .saturating_mul(1 << attempts.min(16))
            .min(LONGEST_SPLIT_VOTE_PAUSE);
        let reconnect = match self.notifications {
            Notifications::Reliable => cuts.pause(),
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

/// How often subscriptions were cut in a row.
///
/// A client reconnects within 20 ms. This pause doubles for each subscription in a row that has
/// lasted less than a second. That can include the first one, which began with the wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SubscriptionCuts {
    count: u32,
    last: Moment,
}

impl SubscriptionCuts {
    pub(super) fn add(&mut self, now: Moment) {
        // The client may have reconnected at any time during the pause.
        let was_stable = now.duration_since(self.last) > self.pause() + STABLE;
        self.count = if was_stable { 1 } else { self.count + 1 };
        self.last = now;
    }

    fn pause(&self) -> Duration {
        match self.count.checked_sub(1) {
            Some(doublings) => RECONNECT * (1 << doublings.min(16)),
            None => Duration::ZERO,
        }
    }
}

const LONGEST_SPLIT_VOTE_PAUSE: Duration = Duration::from_millis(500);
/// The first pause before a client reconnects its subscriptions.
const RECONNECT: Duration = Duration::from_millis(20);
/// A connection that lasts this long resets the reconnect backoff. Includes the time to subscribe.
const STABLE: Duration = Duration::from_millis(1100);
/// One of the competing clients must acquire the lock within this many attempts.
pub(super) const MOST_ATTEMPTS: u32 = 100;
pub(super) const ENOUGH_FOR_ALL: Duration = SECOND.saturating_mul(300);
