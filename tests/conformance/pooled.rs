//! `PooledNode`, with each constructor. `report` checks the one that has no tests of its own.

use redlocks::redis_rs::{
    PooledNode,
    deadpool_redis::{Manager, Pool},
    redis::{AsyncConnectionConfig, Client},
};

use crate::on_server::{OnServer, node, patient};

pub(crate) fn url() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move { patient!(PooledNode::open(&url).unwrap()).restart_policy(policy) })
    })
}

pub(crate) fn pool() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move {
            let client = Client::open(url.as_str()).unwrap();
            let config = AsyncConnectionConfig::new()
                .set_connection_timeout(None)
                .set_response_timeout(None);
            let pool =
                Pool::builder(Manager::new_with_config(url, config).unwrap()).build().unwrap();
            patient!(PooledNode::from_pool("pool", pool).listening_with(client))
                .restart_policy(policy)
        })
    })
}

redlock_testkit::conformance_tests!(url());
