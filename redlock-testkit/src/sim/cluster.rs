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

/// Nodes in memory behind a simulated network.
///
/// Each client gets its own [links](Self::links). A request that was sent arrives even if the
/// client drops the future of the call.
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
///     .runtime(client.shared())
///     .random(SimRandom::new(sim.random().number())) // makes the run repeatable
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
    /// This many empty nodes, `node-1`, `node-2` and so on, behind the default [`Network`].
    #[must_use]
    pub fn new(sim: &SimRuntime, nodes: usize) -> Self {
        let node = |number| MemoryNode::new(format!("node-{number}"), sim.shared());
        Self {
            sim: sim.clone(),
            nodes: (1..=nodes).map(node).collect(),
            services: (0..nodes).map(|_| Arc::default()).collect(),
            network: Arc::default(),
        }
    }

    /// Changes how messages travel from now on.
    pub fn network(&self, network: Network) {
        *lock(&self.network) = network;
    }

    /// Limits the rate of the nodes: from now on, each executes one request at a time, and needs
    /// this long for it. By default, requests take no time.
    pub fn service_time(&self, time: Duration) {
        for service in &*self.services {
            lock(service).time = time;
        }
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
        let link =
            |(node, service)| SimLink::new(Transport::new(&self.sim, node, service, &self.network));
        self.nodes.iter().zip(&*self.services).map(link).collect()
    }

    /// The nodes, without the network.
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
