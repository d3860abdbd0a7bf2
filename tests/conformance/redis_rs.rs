//! `RedisNode`, with each constructor. `report` checks those that have no tests of their own.

use redlocks::redis_rs::{RedisNode, redis::Client};

use crate::on_server::{OnServer, node, patient};

pub(crate) fn url() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move { patient!(RedisNode::open(&url).unwrap()).restart_policy(policy) })
    })
}

pub(crate) fn resp3() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move {
            let url = format!("{url}?protocol=resp3");
            patient!(RedisNode::open(&url).unwrap()).restart_policy(policy)
        })
    })
}

pub(crate) fn client() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move {
            patient!(RedisNode::from_client(Client::open(url).unwrap())).restart_policy(policy)
        })
    })
}

redlock_testkit::conformance_tests!(url());
