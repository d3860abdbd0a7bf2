//! Provides in-memory nodes with fault injection, along with shared timing helpers.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use redlock_testkit::{Fault, FaultyNode, MemoryNode, NodeExt, RequestKind, SimRandom};
use redlocks::{
    Redlock, RedlockBuilder, Renewal,
    node::{Resource, Token},
    runtime::{Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{sync::oneshot, task::coop};

/// Nodes labeled `a`, `b`, `c` and so on, plus a seeded RNG shared by their clients.
pub(crate) struct Nodes(pub(crate) Vec<Arc<FaultyNode<MemoryNode>>>, Arc<SimRandom>);

impl Nodes {
    pub(crate) fn new(count: u8) -> Self {
        let runtime: Arc<dyn Runtime> = Arc::new(TokioRuntime::new());
        let node = |index| {
            let label = char::from(b'a' + index).to_string();
            let memory = MemoryNode::new(label, Arc::clone(&runtime));
            Arc::new(FaultyNode::with_runtime(memory, Arc::clone(&runtime)))
        };
        Self((0..count).map(node).collect(), Arc::new(SimRandom::new(0)))
    }

    pub(crate) fn builder(&self) -> RedlockBuilder {
        Redlock::builder()
            .nodes(self.0.clone())
            .random(Arc::clone(&self.1))
    }

    /// Returns a client with a one-second TTL, a 50 ms node timeout and renewal disabled.
    pub(crate) fn redlock(&self) -> Redlock {
        let builder = self.builder().ttl(SECOND).node_timeout(50 * MS);
        builder.renewal(Renewal::off()).build().unwrap()
    }

    pub(crate) fn script(&self, node: usize, operation: RequestKind, fault: Fault) {
        self.0[node].script(operation, [fault]);
    }

    pub(crate) fn memory(&self, node: usize) -> &MemoryNode {
        self.0[node].inner()
    }

    /// Returns the token that each node stores for `resource`.
    pub(crate) fn tokens(&self, resource: &str) -> Vec<Option<Token>> {
        let token = |node: &Arc<FaultyNode<MemoryNode>>| {
            let keys = node.inner().keys();
            let key = keys
                .into_iter()
                .find(|key| key.resource.as_str() == resource);
            key.map(|key| key.token)
        };
        self.0.iter().map(token).collect()
    }

    pub(crate) fn count_keys(&self) -> usize {
        self.0.iter().map(|node| node.inner().keys().len()).sum()
    }

    /// Waits for background cleanup and asserts that it removed every key before it could expire.
    /// Keys created by `occupy` are ignored.
    pub(crate) async fn assert_clean(&self, redlock: &Redlock) {
        let start = TokioRuntime::new().now();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        let elapsed = TokioRuntime::new().now().duration_since(start);
        assert!(
            elapsed < 900 * MS,
            "cleanup took {elapsed:?}, so the keys may simply have expired"
        );
        let keys = self.0.iter().flat_map(|node| node.inner().keys());
        let leaked: Vec<_> = keys.filter(|key| key.token != other_client()).collect();
        assert!(leaked.is_empty(), "leaked keys: {leaked:?}");
    }

    /// Acquires `resource` on the given nodes on behalf of another client.
    pub(crate) async fn occupy(
        &self,
        nodes: impl IntoIterator<Item = usize>,
        resource: &str,
        ttl: Duration,
    ) {
        let resource = Resource::new(resource).unwrap();
        let token = other_client();
        for node in nodes {
            let ttl = redlocks::node::Ttl::new(ttl).unwrap();
            self.memory(node)
                .acquire(&resource, &token, ttl)
                .await
                .unwrap();
        }
    }

    /// Releases the keys that `occupy` created on the given nodes.
    pub(crate) async fn vacate(&self, nodes: impl IntoIterator<Item = usize>, resource: &str) {
        let resource = Resource::new(resource).unwrap();
        let token = other_client();
        for node in nodes {
            self.memory(node).release(&resource, &token).await.unwrap();
        }
    }
}

/// Runs `work` on its own thread, so that the timeout still fires if it deadlocks.
pub(crate) fn run_with_timeout<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (done, result) = mpsc::channel();
    thread::spawn(move || done.send(work()));
    result
        .recv_timeout(timeout)
        .expect("the test hung or panicked")
}

fn other_client() -> Token {
    Token::from_bytes(*b"another client").unwrap()
}

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The validity left by a one-second TTL after the drift allowance (1% plus 2 ms).
pub(crate) const VALIDITY: Duration = Duration::from_millis(988);
/// The maximum time by which a loss report may precede the guard's expiry.
pub(crate) const LEAD: Duration = Duration::from_millis(16);

/// Returns a current-thread runtime whose virtual clock only advances inside `block_on`.
pub(crate) fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
}

/// Spends the task's cooperative budget and returns a signal that has already fired. Tokio reports
/// such a signal as pending until the task has yielded.
pub(crate) async fn signal_without_budget() -> oneshot::Receiver<()> {
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
    let (sender, signal) = oneshot::channel();
    sender.send(()).unwrap();
    signal
}
