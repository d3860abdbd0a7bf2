//! A common interface for the async and the blocking API.

use std::{future::Future, time::Duration};

use redlock_testkit::{MemoryCache, MemoryNode};
use redlocks::{
    Error, Lease, LossReason, Redlock, RedlockBuilder, Release, Renewal, Retry,
    admin::{ListedLock, Reset, Status},
    cache::{CachedResult, ComputeError},
    node::{ResourceSet, Token},
};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Longer than any call here takes, even on a slow machine.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// A redlock of either API. All calls that wait are async. Those of the blocking API complete at
/// the first poll.
pub(crate) trait Client {
    type Lock: Lock;

    fn lock(&self, resource: &str) -> Self::Lock;
    fn lock_all(&self, resources: &[&str]) -> Self::Lock;
    async fn inspect(&self, resource: &str) -> Result<Status, Error>;
    async fn is_locked(&self, resource: &str) -> Result<bool, Error>;
    async fn reset(&self, resource: &str) -> Result<Reset, Error>;
    /// Panics if a node fails.
    async fn list(&self, prefix: &str) -> Result<Vec<ListedLock>, Error>;
    async fn reset_all(&self, prefix: &str) -> Result<Vec<ListedLock>, Error>;
    /// The value is fresh until the test ends.
    async fn get_or_compute(
        &self,
        cache: &MemoryCache,
        compute: impl FnOnce() -> Result<String, &'static str>,
    ) -> Result<CachedResult<String>, ComputeError<&'static str>>;
    async fn adopt(&self, lease: &Lease) -> Result<GuardOf<Self>, Error>;
    async fn extend(&self, lease: &Lease, ttl: Duration) -> Result<Lease, Error>;
    async fn release(&self, lease: &Lease) -> Release;
    async fn settled(&self);
    async fn sleep(&self, time: Duration);
    /// Releases the guard in another task or thread, after this time.
    fn release_later(&self, guard: GuardOf<Self>, after: Duration);
}

pub(crate) type GuardOf<C> = <<C as Client>::Lock as Lock>::Guard;

pub(crate) trait Lock: Clone {
    type Guard: Guard;
    type Owner: Owner;

    fn ttl(self, ttl: Duration) -> Self;
    fn renewal(self, renewal: Renewal) -> Self;
    fn max_hold(self, max_hold: Duration) -> Self;
    fn hold_at_least(self, hold_at_least: Duration) -> Self;
    fn owner(self, owner: &str) -> Self;
    fn retry(self, retry: Retry) -> Self;
    fn timeout(self, timeout: Duration) -> Self;
    fn reentrant(&self) -> Self::Owner;
    async fn lock(&self) -> Result<Self::Guard, Error>;
    async fn try_lock(&self) -> Result<Option<Self::Guard>, Error>;
    async fn try_lock_as(&self, token: Token) -> Result<Option<Self::Guard>, Error>;
    /// Runs a function that takes this long. Returns the token of the lock.
    async fn run(&self, time: Duration) -> Result<Token, Error>;
}

pub(crate) trait Owner: Clone {
    type Guard: Nested;

    async fn lock(&self) -> Result<Self::Guard, Error>;
    async fn try_lock(&self) -> Result<Option<Self::Guard>, Error>;
}

/// The methods of both kinds of guards.
pub(crate) trait Held {
    fn resources(&self) -> &ResourceSet;
    fn owner(&self) -> Option<&str>;
    fn lease(&self) -> Lease;
    fn is_valid(&self) -> bool;
    fn remaining(&self) -> Duration;
    fn margin(&self) -> usize;
    fn check(&self) -> Result<(), Error>;
    fn reason(&self) -> Option<LossReason>;
    /// Whether the lock is held and for how long, according to its
    /// [`LossSignal`](redlocks::LossSignal).
    fn signal(&self) -> (bool, Duration);
    /// Waits for the loss; `None` if the lock is still held after this time.
    async fn lost(&self, limit: Duration) -> Option<LossReason>;
    /// Like `lost`, but waits through the [`LossSignal`](redlocks::LossSignal).
    async fn signalled(&self, limit: Duration) -> Option<LossReason>;
    async fn extend(&mut self, ttl: Duration) -> Result<(), Error>;
}

pub(crate) trait Guard: Held {
    async fn release(self) -> Release;
    fn into_lease(self) -> Lease;
}

pub(crate) trait Nested: Held {
    async fn release(self) -> Option<Release>;
    fn depth(&self) -> usize;
}

/// Three nodes in memory.
pub(crate) struct Nodes(Vec<MemoryNode>);

impl Nodes {
    pub(crate) fn new() -> Self {
        Self(["a", "b", "c"].map(MemoryNode::named).into())
    }

    /// A builder with a TTL of two seconds.
    pub(crate) fn builder(&self) -> RedlockBuilder {
        Redlock::builder().ttl(2 * SECOND).nodes(self.0.clone())
    }

    pub(crate) fn node(&self, index: usize) -> &MemoryNode {
        &self.0[index]
    }

    /// Deletes the data of two nodes. Both are down at the same time. Otherwise a renewal in
    /// between could restore the key.
    pub(crate) fn lose_the_majority(&self) {
        self.0[..2].iter().for_each(MemoryNode::crash_and_forget);
        self.0[..2].iter().for_each(MemoryNode::restart);
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &MemoryNode> {
        self.0.iter()
    }

    /// The number of keys of this resource.
    pub(crate) fn count_keys(&self, resource: &str) -> usize {
        let keys = self.0.iter().flat_map(MemoryNode::keys);
        keys.filter(|key| key.resource.as_str() == resource).count()
    }

    pub(crate) fn count_calls(&self) -> u64 {
        self.0.iter().map(|node| node.calls().total()).sum()
    }
}

/// Waits until no node has a key of this resource. The TTL must be long, so that the key does not
/// expire.
///
/// Use this after a loss. The loss is reported before the clean-up starts, so `settled` could
/// return too early.
pub(crate) async fn until_gone<C: Client>(nodes: &Nodes, client: &C, resource: &str) {
    let start = std::time::Instant::now();
    while nodes.count_keys(resource) > 0 {
        assert!(start.elapsed() < LONG / 2, "the key has not been removed");
        client.sleep(MS).await;
    }
}

/// Runs a scenario of the async API on a runtime with this number of threads; `None` for the
/// current thread.
pub(crate) fn run_async(body: impl Future<Output = ()>, threads: Option<usize>) {
    let mut builder = match threads {
        Some(threads) => {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(threads);
            builder
        }
        None => tokio::runtime::Builder::new_current_thread(),
    };
    builder.enable_all().build().unwrap().block_on(body);
}

/// Runs a scenario of the blocking API.
pub(crate) fn run_blocking(body: impl Future<Output = ()>) {
    use futures::FutureExt;
    body.now_or_never()
        .expect("blocking calls complete at the first poll");
}

/// Defines tests that run a scenario with both APIs and on each runtime.
macro_rules! scenario_tests {
    ($($module:ident::$scenario:ident)*) => {$(
        mod $scenario {
            use super::{$module, Nodes, client};

            #[test]
            fn on_tokio_with_one_thread() {
                let nodes = Nodes::new();
                let client = nodes.builder().build().unwrap();
                client::run_async($module::$scenario(&nodes, &client), None);
            }

            #[test]
            fn on_tokio_with_several_threads() {
                let nodes = Nodes::new();
                let client = nodes.builder().build().unwrap();
                client::run_async($module::$scenario(&nodes, &client), Some(2));
            }

            #[test]
            fn with_the_blocking_api() {
                let nodes = Nodes::new();
                let client = redlocks::blocking::Redlock::new(nodes.builder()).unwrap();
                client::run_blocking($module::$scenario(&nodes, &client));
            }
        }
    )*};
}
pub(crate) use scenario_tests;
