#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod cache;
mod clock;
#[cfg(feature = "conformance")]
pub mod conformance;
mod faulty;
mod memory;
#[cfg(feature = "mock")]
mod mock;
mod node_ext;
mod notifications;
mod random;
mod sim;
mod store;

pub use cache::{CacheFault, MemoryCache};
pub use faulty::{Fault, FaultyNode, RequestKind};
pub use memory::{CallCounts, Key, MemoryNode};
#[cfg(feature = "tokio")]
pub use memory::{in_memory, redlock};
#[cfg(feature = "mock")]
pub use mock::MockLockNode;
pub use node_ext::NodeExt;
pub use random::SimRandom;
pub use sim::{Network, SimClient, SimCluster, SimLink, SimRuntime};
