//! The latencies and faults of the simulated network: [`Network`].

use std::time::Duration;

/// How messages travel between clients and nodes. Probabilities are from 0 to 1.
///
/// ```
/// use std::time::Duration;
///
/// use redlocks::testkit::Network;
///
/// let unreliable = Network { lose_reply: 0.05, connections: 3, ..Network::default() };
/// assert_eq!(unreliable.longest_latency, Duration::from_millis(1));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Network {
    /// The shortest time that a message takes in one direction.
    pub shortest_latency: Duration,
    /// The longest time that a message usually takes in one direction.
    pub longest_latency: Duration,
    /// The probability that a message takes longer, up to [`longest_spike`](Self::longest_spike).
    pub spikes: f64,
    /// The longest time that such a message takes.
    pub longest_spike: Duration,
    /// How many connections a client has to each node. Messages keep their order only on the same
    /// connection.
    pub connections: usize,
    /// The probability that a request is lost.
    pub lose_request: f64,
    /// The probability that a reply is lost.
    pub lose_reply: f64,
    /// The probability that a lost message causes no error: the call never returns. Otherwise the
    /// connection closes, and the caller gets an error.
    pub silence: f64,
    /// The probability that the connection closes after a request was sent. The caller gets an
    /// error, but the request arrives.
    pub close_early: f64,
    /// The probability that a request arrives twice. A node that follows the contract never sends
    /// an acquire twice.
    pub duplicate: f64,
    /// The probability that a notification is lost on the way to one subscriber.
    ///
    /// Notifications on the same [connection](Self::connections) stay in order, but can be
    /// reordered relative to replies.
    pub lose_notification: f64,
    /// The probability that a notification arrives twice.
    pub duplicate_notification: f64,
    /// The probability that a notification is lost because its connection closes. All streams of
    /// that client from that node end.
    pub end_streams: f64,
}

impl Default for Network {
    /// One connection to each node, 0.1 to 1 ms in each direction, and nothing goes wrong.
    fn default() -> Self {
        Self {
            shortest_latency: Duration::from_micros(100),
            longest_latency: Duration::from_millis(1),
            spikes: 0.0,
            longest_spike: Duration::ZERO,
            connections: 1,
            lose_request: 0.0,
            lose_reply: 0.0,
            silence: 0.0,
            close_early: 0.0,
            duplicate: 0.0,
            lose_notification: 0.0,
            duplicate_notification: 0.0,
            end_streams: 0.0,
        }
    }
}
