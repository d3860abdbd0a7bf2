//! Tests the recipes on in-memory nodes with Tokio's clock paused.

mod caching;
mod caching_deadlines;
mod caching_outages;
mod job_shutdown;
mod leader;
mod leadership;
mod once;
mod permit_fairness;
mod permit_outages;
mod reentrant;
mod rw_lock;
mod schedule;
mod semaphore;
mod semaphore_scans;
mod settings;
mod spin_detector;
mod wakers;

use redlocks::{Redlock, RedlockBuilder};

use crate::support::{MS, Nodes, SECOND};

/// Returns a `Redlock` that stands in for a separate process, with a one-second TTL and automatic
/// renewal.
fn process(nodes: &Nodes, owner: &str) -> Redlock {
    builder(nodes).owner(owner).build().unwrap()
}

fn builder(nodes: &Nodes) -> RedlockBuilder {
    nodes.builder().ttl(SECOND).node_timeout(50 * MS)
}
