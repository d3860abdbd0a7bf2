//! In-memory nodes and durations shared by the blocking API tests.

use std::time::Duration;

use redlock_testkit::MemoryNode;
use redlocks::{Redlock, RedlockBuilder, blocking};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Longer than any call in these tests should take, even on a slow machine.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Three in-memory nodes.
pub(crate) struct Nodes(Vec<MemoryNode>);

impl Nodes {
    pub(crate) fn new() -> Self {
        Self(["a", "b", "c"].map(MemoryNode::named).into())
    }

    /// Returns a builder with a two-second TTL.
    pub(crate) fn builder(&self) -> RedlockBuilder {
        Redlock::builder().ttl(2 * SECOND).nodes(self.0.clone())
    }

    pub(crate) fn redlock(&self) -> blocking::Redlock {
        blocking::Redlock::new(self.builder()).unwrap()
    }

    /// Returns a client with a default timeout, so that a call that ignores its own can't hang.
    pub(crate) fn redlock_with_default_timeout(&self) -> blocking::Redlock {
        blocking::Redlock::new(self.builder().timeout(LONG / 4)).unwrap()
    }

    /// Returns a client whose locks neither expire nor need renewal during a test.
    pub(crate) fn redlock_with_long_ttl(&self) -> blocking::Redlock {
        blocking::Redlock::new(self.builder().ttl(10 * LONG)).unwrap()
    }

    pub(crate) fn node(&self, index: usize) -> &MemoryNode {
        &self.0[index]
    }

    /// Wipes two of the three nodes. Both crash before either restarts, so that a renewal can't
    /// restore the key in between.
    pub(crate) fn wipe_majority(&self) {
        self.0[..2]
            .iter()
            .for_each(MemoryNode::crash_with_data_loss);
        self.0[..2].iter().for_each(MemoryNode::restart);
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &MemoryNode> {
        self.0.iter()
    }

    /// Returns the number of nodes that have a key for `resource`.
    pub(crate) fn count_keys(&self, resource: &str) -> usize {
        let keys = self.0.iter().flat_map(MemoryNode::keys);
        keys.filter(|key| key.resource.as_str() == resource).count()
    }

    pub(crate) fn count_calls(&self) -> u64 {
        self.0.iter().map(|node| node.calls().total()).sum()
    }
}
