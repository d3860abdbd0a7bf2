//! `FredNode`, with each constructor. `report` checks those that have no tests of their own.

use redlocks::fred::{FredNode, fred::types::config::Config};

use crate::on_server::{OnServer, node, patient};

pub(crate) fn url() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move { patient!(FredNode::open(&url).unwrap()).restart_policy(policy) })
    })
}

pub(crate) fn resp3() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move {
            let url = format!("{url}?protocol=resp3");
            patient!(FredNode::open(&url).unwrap()).restart_policy(policy)
        })
    })
}

pub(crate) fn config() -> OnServer {
    OnServer::start(|url, policy| {
        node(async move {
            let config = Config::from_url(&url).unwrap();
            patient!(FredNode::from_config(config).unwrap()).restart_policy(policy)
        })
    })
}

redlock_testkit::conformance_tests!(url());
