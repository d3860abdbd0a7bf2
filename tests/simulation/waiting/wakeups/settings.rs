//! Generates random settings for the wakeup scenario.

use std::time::Duration;

use redlock_core::Retry;
use redlock_testkit::{Network, SimRandom};

use crate::harness::{CLOCK_ERROR, index, up_to};

/// The settings for one run, derived from its seed.
#[derive(Clone, Debug)]
pub(crate) struct WaitSettings {
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    /// The number of tasks that share each client's `Redlock`.
    pub(crate) tasks: usize,
    pub(crate) resources: usize,
    pub(crate) ttl: Duration,
    pub(crate) node_timeout: Duration,
    pub(crate) retry: Retry,
    /// The retry policy's maximum delay.
    pub(crate) max_retry_delay: Duration,
    pub(crate) network: Network,
    /// The maximum clock drift rate, in either direction.
    pub(crate) clock_error: f64,
    pub(crate) notifications: Notifications,
    /// The number of subscription disconnects.
    pub(crate) disconnects: u64,
    /// The number of other faults.
    pub(crate) faults: u64,
    /// How long faults are injected for.
    pub(crate) horizon: Duration,
    /// The probability that a task cancels its call.
    pub(crate) cancel_chance: f64,
    /// Whether waiters join the queue instead of racing.
    pub(crate) queues: bool,
}

/// Whether waiting tasks can rely on notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notifications {
    /// Requests, replies and nodes never fail. Notifications are only lost when a subscription
    /// disconnects.
    Reliable,
    /// Anything can fail.
    Unreliable,
}

impl WaitSettings {
    pub(crate) fn draw(random: &SimRandom) -> Self {
        let is_reliable = random.chance(0.5);
        let notifications = if is_reliable {
            Notifications::Reliable
        } else {
            Notifications::Unreliable
        };
        let ttl = match notifications {
            // Long enough that no lock expires and no task assumes the one ahead of it has stalled.
            Notifications::Reliable => random.between(SECOND * 10, SECOND * 30),
            Notifications::Unreliable => random.between(MS * 200, SECOND * 10),
        };
        let latency = random.between(MS / 50, MS * 5);
        let node_timeout = random.between(latency * 4 + MS * 10, ttl / 4);
        let max_retry_delay = random.between(MS * 20, ttl / 2);
        let retry = if random.chance(0.5) {
            Retry::fixed(max_retry_delay)
        } else {
            Retry::exponential(max_retry_delay / 20, max_retry_delay).expect("valid backoff range")
        };
        Self {
            nodes: 1 + index(random, 5),
            clients: 2 + index(random, 3),
            tasks: 1 + index(random, 3),
            resources: if random.chance(0.7) { 1 } else { 2 },
            ttl,
            node_timeout,
            retry,
            max_retry_delay,
            network: if is_reliable {
                reliable_network(random, latency)
            } else {
                unreliable_network(random, latency, ttl)
            },
            clock_error: if random.chance(0.5) { 0.0 } else { CLOCK_ERROR },
            notifications,
            disconnects: if random.chance(0.5) {
                0
            } else {
                random.below(8)
            },
            faults: if is_reliable { 0 } else { random.below(5) },
            horizon: if is_reliable { latency * 400 } else { ttl },
            cancel_chance: if random.chance(0.3) { 0.0 } else { 0.3 },
            queues: random.chance(0.75),
        }
    }

    pub(crate) fn quorum(&self) -> usize {
        self.nodes / 2 + 1
    }
}

fn reliable_network(random: &SimRandom, latency: Duration) -> Network {
    Network {
        min_latency: latency / up_to(random, 10),
        max_latency: latency,
        connections: 1 + index(random, 3),
        duplicate_notification: fault_probability(random),
        ..Network::default()
    }
}

fn unreliable_network(random: &SimRandom, latency: Duration, ttl: Duration) -> Network {
    Network {
        drop_notification: [0.0, 0.3, 1.0][index(random, 3)],
        close_subscriptions: fault_probability(random),
        drop_request: fault_probability(random) / 2.0,
        drop_reply: fault_probability(random) / 2.0,
        blackhole: fault_probability(random),
        spikes: fault_probability(random),
        max_spike: latency.max(ttl / 8),
        ..reliable_network(random, latency)
    }
}

fn fault_probability(random: &SimRandom) -> f64 {
    if random.chance(0.5) { 0.0 } else { 0.2 }
}

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MS: Duration = Duration::from_millis(1);
