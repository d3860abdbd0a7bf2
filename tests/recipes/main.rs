//! Semaphores, reader-writer locks, scheduled jobs and leader election, on nodes in memory and in
//! tokio's paused time.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod leader;
mod once;
mod rw_lock;
mod semaphore;
mod settings;
#[path = "../lock/support.rs"]
#[allow(dead_code, reason = "the tests of the lock need more")]
mod support;

use redlocks::{Redlock, RedlockBuilder};

/// Another process, with a TTL of one second and renewal.
fn process(nodes: &support::Nodes, owner: &str) -> Redlock {
    builder(nodes).owner(owner).build().unwrap()
}

fn builder(nodes: &support::Nodes) -> RedlockBuilder {
    nodes
        .builder()
        .ttl(support::SECOND)
        .node_timeout(50 * support::MS)
}
