use std::{fmt, iter};

use crate::types::ConfigError;

/// The number of nodes that must agree on a lock, which is always a strict majority.
///
/// Any two majorities have a node in common, so two clients can't hold a lock at the same time. The
/// quorum size isn't configurable, because a smaller quorum would break mutual exclusion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Quorum {
    nodes: u8,
}

impl Quorum {
    /// The maximum number of nodes.
    pub const MAX_NODES: usize = 64;

    /// Creates the quorum for the given number of nodes.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if `nodes` is zero or exceeds [`MAX_NODES`](Self::MAX_NODES).
    #[doc(hidden)]
    pub fn new(nodes: usize) -> Result<Self, ConfigError> {
        match u8::try_from(nodes) {
            Ok(0) => Err(ConfigError::new("at least one node is required")),
            Ok(count) if nodes <= Self::MAX_NODES => Ok(Self { nodes: count }),
            _ => Err(ConfigError::new(format!(
                "at most {} nodes are supported, got {nodes}",
                Self::MAX_NODES
            ))),
        }
    }

    /// Returns the total number of nodes.
    pub fn node_count(self) -> usize {
        usize::from(self.nodes)
    }

    /// Returns the number of nodes that must agree.
    pub fn majority(self) -> usize {
        (self.node_count() / 2).saturating_add(1)
    }

    /// Returns how many nodes must refuse or fail to make a majority impossible.
    pub fn blocking_minority(self) -> usize {
        self.node_count()
            .saturating_sub(self.majority())
            .saturating_add(1)
    }

    /// Returns the set of all nodes.
    pub fn all(self) -> NodeSet {
        // There are between 1 and 64 nodes.
        NodeSet(u64::MAX >> 64_u8.saturating_sub(self.nodes))
    }
}

/// A set of nodes, each identified by its index in the list that the [`Redlock`](crate::Redlock)
/// was built with.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeSet(u64);

impl NodeSet {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Adds a node, returning `true` if it wasn't already present. Indexes at or above
    /// [`Quorum::MAX_NODES`] are ignored.
    #[doc(hidden)]
    pub fn insert(&mut self, node: usize) -> bool {
        let is_new = !self.contains(node);
        self.0 |= bit(node);
        is_new
    }

    /// Removes a node, returning `true` if it was present.
    #[doc(hidden)]
    pub fn remove(&mut self, node: usize) -> bool {
        let was_present = self.contains(node);
        self.0 &= !bit(node);
        was_present
    }

    /// Returns `true` if the set contains the node.
    #[must_use]
    pub fn contains(self, node: usize) -> bool {
        self.0 & bit(node) != 0
    }

    /// Returns the number of nodes in the set.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns `true` if the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the nodes that are in this set but not in the other.
    #[must_use]
    #[doc(hidden)]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the nodes that are in both sets.
    #[must_use]
    #[doc(hidden)]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the nodes that are in at least one of the sets.
    #[must_use]
    #[doc(hidden)]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Iterates over the node indexes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        let mut rest = self.0;
        // Jump from one set bit to the next instead of testing all 64, because this runs for every
        // request.
        iter::from_fn(move || {
            if rest == 0 {
                return None;
            }
            let node = rest.trailing_zeros();
            // Clear the lowest bit.
            rest &= rest.wrapping_sub(1);
            Some(node as usize)
        })
    }
}

impl FromIterator<usize> for NodeSet {
    fn from_iter<I: IntoIterator<Item = usize>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | bit(node)))
    }
}

impl fmt::Debug for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// Returns a node's bit mask in a [`NodeSet`], or zero if the index is out of range.
fn bit(node: usize) -> u64 {
    if node < Quorum::MAX_NODES {
        1 << node
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::{nodes, quorum};

    #[test]
    fn node_count_must_be_between_1_and_64() {
        assert!(Quorum::new(1).is_ok() && Quorum::new(64).is_ok());
        for count in [0, 65, 255, 256, 1000] {
            assert!(Quorum::new(count).is_err(), "{count}");
        }
    }

    #[test]
    fn all_contains_every_node_index() {
        for nodes in 1..=Quorum::MAX_NODES {
            assert!(quorum(nodes).all().iter().eq(0..nodes), "{nodes} nodes");
        }
    }

    /// Covers every pair of node sets for up to 9 nodes.
    #[test]
    fn quorums_intersect_and_blocking_minority_prevents_quorum() {
        for nodes in 1..=9_usize {
            let quorum = quorum(nodes);
            let sets = || (0..1_u64 << nodes).map(NodeSet);
            for set in sets() {
                let is_majority = set.len() >= quorum.majority();
                let blocks = set.len() >= quorum.blocking_minority();
                let rest = quorum.all().difference(set);
                assert_eq!(blocks, rest.len() < quorum.majority());
                assert!(!(is_majority && rest.len() >= quorum.majority()));
                if is_majority {
                    for other in sets().filter(|other| other.len() >= quorum.majority()) {
                        assert!(!set.intersection(other).is_empty(), "{set:?} and {other:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn quorum_sizes_match_redlock_spec() {
        for (nodes, majority, blocking_minority) in [
            (1, 1, 1),
            (2, 2, 1),
            (3, 2, 2),
            (4, 3, 2),
            (5, 3, 3),
            (64, 33, 32),
        ] {
            let quorum = quorum(nodes);
            assert_eq!(quorum.node_count(), nodes);
            assert_eq!(quorum.majority(), majority);
            assert_eq!(quorum.blocking_minority(), blocking_minority);
        }
    }

    #[test]
    fn node_set_operations() {
        let mut set = nodes([0, 3, 63]);
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 3, 63]);
        assert_eq!(format!("{set:?}"), "{0, 3, 63}");
        assert!(set.insert(5) && !set.insert(5) && set.remove(5) && !set.remove(5));
        assert_eq!(nodes([1, 1]), nodes([1]));
        set.insert(64);
        set.insert(usize::MAX);
        assert_eq!(set.len(), 3);
        assert!(!set.contains(64) && !set.contains(1) && set.contains(3));
        set.remove(3);
        set.remove(3);
        assert_eq!(set.len(), 2);
        assert_eq!(set.union(nodes([1])).len(), 3);
        assert_eq!(set.union(nodes([0, 1])).len(), 3);
        assert_eq!(set.difference(nodes([0])), nodes([63]));
        assert_eq!(set.intersection(nodes([0, 1])), nodes([0]));
        assert!(NodeSet::EMPTY.is_empty() && !set.is_empty());
        assert_eq!(quorum(3).all(), nodes([0, 1, 2]));
    }
}
