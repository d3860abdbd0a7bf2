//! The latencies and faults of the simulated network: [`Network`].

use std::time::Duration;

/// Latency and fault settings for the simulated network. All probabilities are between 0 and 1.
///
/// ```
/// use std::time::Duration;
///
/// use redlocks::testkit::Network;
///
/// let unreliable = Network { drop_reply: 0.05, connections: 3, ..Network::default() };
/// assert_eq!(unreliable.max_latency, Duration::from_millis(1));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Network {
    /// The minimum one-way latency.
    pub min_latency: Duration,
    /// The maximum one-way latency, not counting spikes.
    pub max_latency: Duration,
    /// The probability that a message hits a latency spike of up to
    /// [`max_spike`](Self::max_spike).
    pub spikes: f64,
    /// The maximum one-way latency during a spike.
    pub max_spike: Duration,
    /// The number of connections from each client to each node. Message order is only preserved
    /// within a connection.
    pub connections: usize,
    /// The probability that a request is dropped.
    pub drop_request: f64,
    /// The probability that a reply is dropped.
    pub drop_reply: f64,
    /// The probability that a dropped message goes undetected, so that the call never returns.
    /// Otherwise, the connection closes and the caller gets an error.
    pub blackhole: f64,
    /// The probability that the connection closes after a request was sent. The caller gets an
    /// error, but the request arrives.
    pub close_early: f64,
    /// The probability that a request arrives twice. A node that follows the contract never sends
    /// an acquire twice.
    pub duplicate: f64,
    /// The probability that a notification is dropped on the way to one subscriber.
    ///
    /// Notifications on the same [connection](Self::connections) stay in order, but can be
    /// reordered relative to replies.
    pub drop_notification: f64,
    /// The probability that a notification arrives twice.
    pub duplicate_notification: f64,
    /// The probability that a notification is dropped because its connection closes, which ends all
    /// streams between that client and node.
    pub close_subscriptions: f64,
}

impl Default for Network {
    /// Returns a fault-free network with one connection per node and a one-way latency of 0.1 to
    /// 1 ms.
    fn default() -> Self {
        Self {
            min_latency: Duration::from_micros(100),
            max_latency: Duration::from_millis(1),
            spikes: 0.0,
            max_spike: Duration::ZERO,
            connections: 1,
            drop_request: 0.0,
            drop_reply: 0.0,
            blackhole: 0.0,
            close_early: 0.0,
            duplicate: 0.0,
            drop_notification: 0.0,
            duplicate_notification: 0.0,
            close_subscriptions: 0.0,
        }
    }
}
