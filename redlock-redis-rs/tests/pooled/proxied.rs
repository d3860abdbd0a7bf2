//! The outage suite of the testkit.

use std::sync::Arc;

use redlock_core::LockNode;
use redlock_redis_rs::PooledNode;
use redlock_testkit::outages::Failed;

async fn connect(url: String) -> Result<Arc<dyn LockNode>, Failed> {
    Ok(Arc::new(PooledNode::open(&url)?))
}

// Up to four connections in the pool, plus four that were removed from it after a timeout.
redlock_testkit::outage_tests!(connect, connections: 8);
