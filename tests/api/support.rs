//! In-memory nodes that fail on demand.

use std::{sync::Arc, time::Duration};

use redlock_testkit::{Fault, FaultyNode, MemoryNode, NodeExt, RequestKind, SimRandom};
use redlocks::{
    Redlock, RedlockBuilder, Renewal,
    node::{Resource, Token},
    runtime::{Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;

/// The nodes `a`, `b`, `c` …, and the seeded generator that their clients share.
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

    /// A redlock with a TTL of one second, a node timeout of 50 ms, and no renewal.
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

    /// The token that each node stores for the resource.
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

    /// Waits for the clean-up, and checks that it removed all keys before they could expire.
    pub(crate) async fn assert_clean(&self, redlock: &Redlock) {
        let before = TokioRuntime::new().now();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        let took = TokioRuntime::new().now().duration_since(before);
        assert!(
            took < 900 * MS,
            "the clean-up took {took:?}, so the TTL may have removed the keys"
        );
        let keys = self.0.iter().flat_map(|node| node.inner().keys());
        let left: Vec<_> = keys.filter(|key| key.token != other_client()).collect();
        assert!(left.is_empty(), "these keys are left: {left:?}");
    }

    /// Another client acquires the resource on these nodes.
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

    /// The other client releases the resource on these nodes.
    pub(crate) async fn vacate(&self, nodes: impl IntoIterator<Item = usize>, resource: &str) {
        let resource = Resource::new(resource).unwrap();
        let token = other_client();
        for node in nodes {
            self.memory(node).release(&resource, &token).await.unwrap();
        }
    }
}

fn other_client() -> Token {
    Token::from_bytes(*b"another client").unwrap()
}

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The validity of a lock with a TTL of one second, after a drift allowance of 1 % plus 2 ms.
pub(crate) const VALIDITY: Duration = Duration::from_millis(988);
/// How long before the end of the validity a loss is reported, at most.
pub(crate) const LEAD: Duration = Duration::from_millis(16);

/// A runtime on this thread, with virtual time. It stands still outside `block_on`.
pub(crate) fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
}
