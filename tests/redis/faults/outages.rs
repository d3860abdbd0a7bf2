//! The outages of `redlocks_tests::outages`, for a `FredNode`.
//! `tests/stores` runs them with the `redis` crate.

use std::sync::Arc;

use redlock_core::LockNode;
use redlocks_tests::{Adapter, outage_tests, outages::Failed};

async fn open(url: String) -> Result<Arc<dyn LockNode>, Failed> {
    Ok(Arc::new(Adapter::FRED.try_open(&url)?))
}

outage_tests!(open);
