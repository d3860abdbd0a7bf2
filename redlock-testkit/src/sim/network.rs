use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use super::{SimLink, SimRuntime};
use crate::MemoryNode;

/// How messages travel between clients and nodes. Probabilities are from 0 to 1.
///
/// ```
/// use std::time::Duration;
///
/// use redlock_testkit::Network;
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

/// Nodes in memory behind a simulated network.
///
/// Each client gets its own [links](Self::links). A request that was sent arrives even if the
/// client drops the future of the call.
///
/// ```
/// use std::time::Duration;
///
/// use redlock_core::{Redlock, Renewal};
/// use redlock_testkit::{SimCluster, SimRuntime};
///
/// let sim = SimRuntime::new(42);
/// let cluster = SimCluster::new(&sim, 3);
/// let client = sim.client();
/// let redlock = Redlock::builder()
///     .nodes(cluster.links())
///     .runtime(client.shared())
///     .build()?;
///
/// let guard = sim.block_on(redlock.lock("orders").into_future())?;
/// sim.advance(Duration::from_secs(3600)); // the lock is renewed
/// assert!(guard.is_valid());
/// drop(guard);
///
/// let lock = redlock.lock("invoices").renewal(Renewal::off());
/// let guard = sim.block_on(lock.into_future())?;
/// sim.advance(Duration::from_secs(10));
/// assert!(!guard.is_valid());
/// # Ok::<(), redlock_core::Error>(())
/// ```
#[derive(Clone)]
pub struct SimCluster {
    sim: SimRuntime,
    nodes: Arc<[MemoryNode]>,
    network: Arc<Mutex<Network>>,
}

impl SimCluster {
    /// This many empty nodes, `node-1`, `node-2` and so on, behind the default [`Network`].
    #[must_use]
    pub fn new(sim: &SimRuntime, nodes: usize) -> Self {
        let node = |number| MemoryNode::new(format!("node-{number}"), sim.shared());
        Self {
            sim: sim.clone(),
            nodes: (1..=nodes).map(node).collect(),
            network: Arc::default(),
        }
    }

    /// Changes how messages travel from now on.
    pub fn network(&self, network: Network) {
        *self.conditions() = network;
    }

    /// Restarts and resumes all nodes, and sets the default [`Network`]. Links that were cut stay
    /// cut.
    pub fn heal(&self) {
        self.network(Network::default());
        for node in self.nodes() {
            node.restart();
            node.resume();
        }
    }

    /// A link to each node, in order, for one client.
    #[must_use]
    pub fn links(&self) -> Vec<SimLink> {
        let link = |node: &MemoryNode| SimLink::new(&self.sim, node, &self.network);
        self.nodes.iter().map(link).collect()
    }

    /// The nodes, without the network.
    #[must_use]
    pub fn nodes(&self) -> &[MemoryNode] {
        &self.nodes
    }

    fn conditions(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for SimCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimCluster")
            .field("nodes", &self.nodes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
