//! `PythonLockNode`. Its keys have a prefix.

use redlocks::redis_rs::{PythonLockNode, RedisNode};

use crate::on_server::{OnServer, node, patient};

pub(crate) fn subject() -> OnServer {
    let open = |url: String, _| {
        node(async move { PythonLockNode::from(patient!(RedisNode::open(&url).unwrap())) })
    };
    let subject = OnServer::start(open).with_prefix("lock:");
    subject.without_quarantine("python-redis-lock does not detect restarts")
}

// Redis does not report how many clients wait with BLPOP.
redlock_testkit::conformance_tests!(subject(), lacking: fencing, quarantine, multi_lock, shared_config, subscribers_are_counted);
