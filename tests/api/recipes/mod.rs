//! The recipes on nodes in memory, in tokio's paused time.

mod caching;
mod caching_outages;
mod leader;
mod leadership;
mod once;
mod reentrant;
mod rw_lock;
mod semaphore;
mod settings;

use redlocks::{Redlock, RedlockBuilder};

use crate::support::{MS, Nodes, SECOND};

/// Another process, with a TTL of one second and renewal.
fn process(nodes: &Nodes, owner: &str) -> Redlock {
    builder(nodes).owner(owner).build().unwrap()
}

fn builder(nodes: &Nodes) -> RedlockBuilder {
    nodes.builder().ttl(SECOND).node_timeout(50 * MS)
}
