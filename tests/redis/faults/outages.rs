//! The outage suite of the testkit.

use std::sync::Arc;

use redlock_core::LockNode;
use redlock_fred::FredNode;
use redlocks_tests::outages::Failed;

async fn connect(url: String) -> Result<Arc<dyn LockNode>, Failed> {
    Ok(Arc::new(FredNode::open(&url)?))
}

redlocks_tests::outage_tests!(connect, connections: 1);
