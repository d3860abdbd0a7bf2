//! Nodes behind the simulated network: [`SimCluster`].

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    SimRuntime, link::SimLink, mutex::lock, network::Network, service::Service,
    transport::Transport,
};
use crate::memory::MemoryNode;

/// A set of in-memory nodes behind a simulated network.
///
/// Each client connects through its own [links](Self::links). Once a request has been sent,
/// dropping the call's future doesn't stop it from arriving.
///
/// ```
/// use std::time::Duration;
///
/// use redlocks::{Redlock, Renewal};
/// use redlocks::testkit::{SimCluster, SimRandom, SimRuntime};
///
/// let sim = SimRuntime::new(42);
/// let cluster = SimCluster::new(&sim, 3);
/// let client = sim.client();
/// let redlock = Redlock::builder()
///     .nodes(cluster.links())
///     .runtime(client.to_runtime())
///     .random(SimRandom::new(sim.random().next_u64())) // makes the run reproducible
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
    services: Arc<[Arc<Mutex<Service>>]>,
    network: Arc<Mutex<Network>>,
}

impl SimCluster {
    /// Creates the given number of empty nodes behind the default [`Network`]. They are labeled
    /// `node-1`, `node-2` and so on.
    #[must_use]
    pub fn new(sim: &SimRuntime, nodes: usize) -> Self {
        let node = |number| MemoryNode::new(format!("node-{number}"), sim.to_runtime());
        Self {
            sim: sim.clone(),
            nodes: (1..=nodes).map(node).collect(),
            services: (0..nodes).map(|_| Arc::default()).collect(),
            network: Arc::default(),
        }
    }

    /// Sets the network conditions for all subsequent messages.
    pub fn network(&self, network: Network) {
        *lock(&self.network) = network;
    }

    /// Limits throughput by making each node execute one request at a time and spend `duration` on
    /// each. By default, requests execute instantly.
    pub fn service_time(&self, duration: Duration) {
        for service in &*self.services {
            lock(service).duration = duration;
        }
    }

    /// Restarts crashed nodes, resumes hung ones and restores the default [`Network`].
    ///
    /// Links stay partitioned until you call [`SimLink::heal`].
    pub fn heal(&self) {
        self.network(Network::default());
        for node in self.nodes() {
            node.restart();
            node.resume();
        }
    }

    /// Creates the links for one client: one per node, in node order.
    #[must_use]
    pub fn links(&self) -> Vec<SimLink> {
        let link =
            |(node, service)| SimLink::new(Transport::new(&self.sim, node, service, &self.network));
        self.nodes.iter().zip(&*self.services).map(link).collect()
    }

    /// Returns the underlying nodes, for direct access that bypasses the network.
    #[must_use]
    pub fn nodes(&self) -> &[MemoryNode] {
        &self.nodes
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
