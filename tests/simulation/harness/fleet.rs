//! A fixture that provides simulated nodes and processes for handwritten scenarios.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{Either, select},
};
use redlock_core::{Guard, Lock, LockNode, Moment, Redlock, RedlockBuilder};
use redlock_testkit::{MemoryNode, Network, SimCluster, SimRandom, SimRuntime};

use super::WithoutNotifications;

/// A simulated cluster and the processes that use it.
pub(crate) struct Fleet {
    pub(crate) sim: SimRuntime,
    pub(crate) cluster: SimCluster,
    /// `None` if the driver is responsible for shutting down the simulation.
    _shut_down: Option<ShutDownOnDrop>,
}

impl Fleet {
    /// Creates a fleet in which each message takes 90% to 100% of `latency`.
    pub(crate) fn new(nodes: usize, latency: Duration) -> Self {
        Self::with_seed(1, nodes, latency)
    }

    pub(crate) fn with_seed(seed: u64, nodes: usize, latency: Duration) -> Self {
        let sim = SimRuntime::new(seed);
        Self {
            _shut_down: Some(ShutDownOnDrop(sim.clone())),
            ..Self::on(&sim, nodes, latency)
        }
    }

    /// Creates a fleet in a scenario's existing simulation.
    pub(crate) fn on(sim: &SimRuntime, nodes: usize, latency: Duration) -> Self {
        let cluster = SimCluster::new(sim, nodes);
        let min_latency = latency * 9 / 10;
        cluster.network(Network {
            min_latency,
            max_latency: latency,
            ..Network::default()
        });
        Self {
            _shut_down: None,
            sim: sim.clone(),
            cluster,
        }
    }

    pub(crate) fn nodes(&self) -> &[MemoryNode] {
        self.cluster.nodes()
    }

    /// Returns a builder for a process whose links have additional latency.
    pub(crate) fn builder(&self, extra_latency: Duration) -> RedlockBuilder {
        let links = self.cluster.links();
        links
            .iter()
            .for_each(|link| link.extra_latency(extra_latency));
        self.builder_on(links)
    }

    /// Returns a builder for a process that receives no notifications and has to poll.
    pub(crate) fn polling(&self) -> RedlockBuilder {
        self.builder_on(
            self.cluster
                .links()
                .into_iter()
                .map(WithoutNotifications::on),
        )
    }

    pub(crate) fn builder_on(
        &self,
        links: impl IntoIterator<Item = impl LockNode>,
    ) -> RedlockBuilder {
        let random = Arc::new(SimRandom::new(self.sim.random().next_u64()));
        Redlock::builder()
            .nodes(links)
            .runtime(self.sim.to_runtime())
            .random(random)
    }

    pub(crate) fn process(&self) -> Redlock {
        self.builder(Duration::ZERO).build().unwrap()
    }

    /// Acquires a lock and waits for its key to reach every node.
    pub(crate) fn acquire(&self, lock: Lock) -> Guard {
        let guard = self.sim.block_on(lock.into_future()).unwrap();
        self.sim.advance(2 * MS);
        guard
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.sim.spawn(task).unwrap();
    }

    /// Spawns processes that repeatedly acquire a lock and hold it for 2 ms. Returns a log of their
    /// acquisition times.
    pub(crate) fn keep_busy(&self, processes: usize, lock: fn(&Redlock) -> Lock) -> Log<Moment> {
        let acquisitions = Log::default();
        for _ in 0..processes {
            let lock = lock(&self.process());
            let sim = self.sim.clone();
            let acquisitions = acquisitions.clone();
            self.spawn(async move {
                loop {
                    let _guard = lock.clone().await.unwrap();
                    acquisitions.add(sim.now());
                    sim.sleep(2 * MS).await;
                }
            });
        }
        acquisitions
    }

    /// Polls a future for `duration` and asserts that it's still pending.
    pub(crate) fn poll_for(&self, duration: Duration, future: &mut (impl Future + Unpin)) {
        let result = self
            .sim
            .block_on(select(future, self.sim.sleep(duration).boxed()));
        assert!(
            matches!(result, Either::Right(_)),
            "future should still be pending"
        );
    }

    /// Returns how long a future takes to complete, giving up after a minute.
    pub(crate) fn time(&self, future: impl Future<Output = ()>) -> Duration {
        let start = self.sim.now();
        let limit = self.sim.sleep(60 * SECOND).boxed();
        self.sim.block_on(select(Box::pin(future), limit));
        self.sim.now().duration_since(start)
    }
}

/// A shared list that tasks append their observations to.
pub(crate) struct Log<T>(Arc<Mutex<Vec<T>>>);

impl<T> Log<T> {
    pub(crate) fn add(&self, entry: T) {
        self.0.lock().unwrap().push(entry);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    pub(crate) fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl<T> Default for Log<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> Clone for Log<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Breaks the reference cycle between the simulation and its tasks.
pub(crate) struct ShutDownOnDrop(pub(crate) SimRuntime);

impl Drop for ShutDownOnDrop {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
