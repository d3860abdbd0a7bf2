//! The outages of `redlocks_tests::outages`, for a node with its own connection.

use std::sync::Arc;

use redlock_core::LockNode;
use redlocks_tests::{Adapter, outages::Failed};

fn open(adapter: Adapter, url: &str) -> Result<Arc<dyn LockNode>, Failed> {
    Ok(Arc::new(adapter.try_open(url)?))
}

mod redis_rs {
    use redlocks_tests::{Adapter, outage_tests};

    outage_tests!(async |url: String| super::open(Adapter::REDIS_RS, &url), connections: 1);
}

mod fred {
    use redlocks_tests::{Adapter, outage_tests};

    outage_tests!(async |url: String| super::open(Adapter::FRED, &url), connections: 1);
}
