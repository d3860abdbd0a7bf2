use std::time::Duration;

use redlock_core::Retry;
use redlock_testkit::{Network, SimRandom};

use crate::harness::{CLOCK_ERROR, index, up_to};

/// The settings of one run, drawn from its seed.
#[derive(Clone, Debug)]
pub(crate) struct WaitSettings {
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    /// The number of tasks in each client. They share its redlock.
    pub(crate) tasks: usize,
    pub(crate) resources: usize,
    pub(crate) ttl: Duration,
    pub(crate) node_timeout: Duration,
    pub(crate) retry: Retry,
    /// The longest pause of the retry policy.
    pub(crate) longest_pause: Duration,
    pub(crate) network: Network,
    /// How much faster or slower than true time clocks can run.
    pub(crate) clock_error: f64,
    pub(crate) notifications: Notifications,
    /// How often subscriptions are cut.
    pub(crate) cuts: u64,
    /// The number of other faults.
    pub(crate) faults: u64,
    /// How long faults occur.
    pub(crate) horizon: Duration,
    /// The probability that a task cancels its acquire.
    pub(crate) cancels: f64,
    /// Whether waiters take tickets.
    pub(crate) queues: bool,
}

/// Whether waiting tasks can rely on notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notifications {
    /// Requests, replies and nodes do not fail. Notifications are only lost if a subscription is
    /// cut.
    Reliable,
    /// Everything can fail.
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
            // Long enough that no lock expires, and no task suspects the one ahead of it of having
            // stalled.
            Notifications::Reliable => random.between(SECOND * 10, SECOND * 30),
            Notifications::Unreliable => random.between(MS * 200, SECOND * 10),
        };
        let longest = random.between(MS / 50, MS * 5);
        let node_timeout = random.between(longest * 4 + MS * 10, ttl / 4);
        let longest_pause = random.between(MS * 20, ttl / 2);
        let retry = if random.chance(0.5) {
            Retry::fixed(longest_pause)
        } else {
            Retry::exponential(longest_pause / 20, longest_pause).expect("the shorter one first")
        };
        Self {
            nodes: 1 + index(random, 5),
            clients: 2 + index(random, 3),
            tasks: 1 + index(random, 3),
            resources: if random.chance(0.7) { 1 } else { 2 },
            ttl,
            node_timeout,
            retry,
            longest_pause,
            network: if is_reliable {
                reliable_network(random, longest)
            } else {
                unreliable_network(random, longest, ttl)
            },
            clock_error: if random.chance(0.5) { 0.0 } else { CLOCK_ERROR },
            notifications,
            cuts: if random.chance(0.5) {
                0
            } else {
                random.below(8)
            },
            faults: if is_reliable { 0 } else { random.below(5) },
            horizon: if is_reliable { longest * 400 } else { ttl },
            cancels: if random.chance(0.3) { 0.0 } else { 0.3 },
            queues: random.chance(0.75),
        }
    }

    pub(crate) fn quorum(&self) -> usize {
        self.nodes / 2 + 1
    }
}

fn reliable_network(random: &SimRandom, longest: Duration) -> Network {
    Network {
        min_latency: longest / up_to(random, 10),
        max_latency: longest,
        connections: 1 + index(random, 3),
        duplicate_notification: zero_or_often(random),
        ..Network::default()
    }
}

fn unreliable_network(random: &SimRandom, longest: Duration, ttl: Duration) -> Network {
    Network {
        drop_notification: [0.0, 0.3, 1.0][index(random, 3)],
        close_subscriptions: zero_or_often(random),
        drop_request: zero_or_often(random) / 2.0,
        drop_reply: zero_or_often(random) / 2.0,
        blackhole: zero_or_often(random),
        spikes: zero_or_often(random),
        max_spike: longest.max(ttl / 8),
        ..reliable_network(random, longest)
    }
}

fn zero_or_often(random: &SimRandom) -> f64 {
    if random.chance(0.5) { 0.0 } else { 0.2 }
}

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MS: Duration = Duration::from_millis(1);
