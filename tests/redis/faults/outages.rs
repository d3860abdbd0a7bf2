//! Runs the `redlocks_tests::outages` suite on a `FredNode`, against a real Redis server behind a
//! proxy. `tests/backends` runs the same suite with the `redis` crate.

use std::sync::Arc;

use redlock_core::LockNode;
use redlocks_tests::{Adapter, outage_tests, outages::BoxError};

async fn open(url: String) -> Result<Arc<dyn LockNode>, BoxError> {
    Ok(Arc::new(Adapter::FRED.try_open(&url)?))
}

outage_tests!(open);
