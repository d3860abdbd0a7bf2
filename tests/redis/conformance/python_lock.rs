//! Runs the conformance suite against a real Redis server for `PythonLockNode`, which prefixes its
//! keys with `lock:`.

use std::{sync::Arc, time::Duration};

use redlocks::{
    node::LockNode,
    redis_rs::{PythonLockNode, RedisNode},
};

use super::on_server::OnServer;

fn subject() -> OnServer {
    let subject = OnServer::start(|url, _| async move {
        let timeout = Duration::from_secs(60);
        let node = RedisNode::open(&url)?
            .connect_timeout(timeout)
            .response_timeout(timeout);
        Ok(Arc::new(PythonLockNode::from(node)) as Arc<dyn LockNode>)
    });
    subject
        .with_prefix("lock:")
        .without_quarantine("python-redis-lock does not detect restarts")
}

redlock_testkit::conformance_tests! {
    subject(),
    skip: fencing, quarantine, multi_lock, notifications, queue
}
