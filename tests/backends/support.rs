//! Helpers for opening nodes and clients from any backend's URL, and for schedules in real time.

use std::{sync::Arc, time::UNIX_EPOCH};

use redlocks::{
    BackendKind, Redlock,
    kubernetes::KubernetesStore,
    mysql::MySqlStore,
    node::LockNode,
    postgres::{PostgresConfig, PostgresNode},
    records::RecordNode,
    redis_rs::RedisNode,
};
use redlocks_tests::adapter::with_test_timeouts;
pub(crate) use redlocks_tests::timeouts::{HOUR, LONG, MS, builder, wait_until};

/// Returns the node that `redlocks::open` would create.
pub(crate) fn default_node(url: &str) -> Arc<dyn LockNode> {
    match BackendKind::from_url(url).unwrap() {
        BackendKind::Redis => Arc::new(RedisNode::open(url).unwrap()),
        BackendKind::Postgres => Arc::new(PostgresNode::open(url).unwrap()),
        BackendKind::MySql => Arc::new(RecordNode::new(MySqlStore::open(url).unwrap())),
        BackendKind::Kubernetes => Arc::new(RecordNode::new(KubernetesStore::open(url).unwrap())),
    }
}

/// Returns a node with generous timeouts, so that tests pass on a loaded machine.
pub(crate) fn open(url: &str) -> Arc<dyn LockNode> {
    match BackendKind::from_url(url).unwrap() {
        BackendKind::Redis => Arc::new(with_test_timeouts(RedisNode::open(url).unwrap())),
        BackendKind::Postgres => {
            let config = PostgresConfig::new(url).unwrap();
            let config = config.connect_timeout(LONG).response_timeout(LONG);
            Arc::new(PostgresNode::new(config).unwrap())
        }
        // A `RecordNode`'s timeouts aren't configurable.
        _ => default_node(url),
    }
}

/// Returns a client with its own connections, standing in for a separate process.
pub(crate) fn redlock(url: &str) -> Redlock {
    builder().node(open(url)).build().unwrap()
}

/// Returns the cron expression of a daily schedule that became due two seconds ago.
pub(crate) fn daily_expression_just_due() -> String {
    let tick = UNIX_EPOCH.elapsed().unwrap().as_secs() - 2;
    let (second, minute, hour) = (tick % 60, tick / 60 % 60, tick / 3600 % 24);
    format!("{second} {minute} {hour} * * *")
}
