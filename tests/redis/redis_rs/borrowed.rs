//! Nodes on a connection that the program has opened.

use redlock_redis_rs::{
    Durability, RedisNode,
    redis::aio::{ConnectionManager, ConnectionManagerConfig},
};
use redlocks_tests::server::Server;

use crate::common::{PATIENCE, client, multiplexed, patient, restart_costs_no_vote, votes};

async fn manager(server: &Server) -> ConnectionManager {
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    client(server)
        .get_connection_manager_with_config(config)
        .await
        .unwrap()
}

#[tokio::test]
async fn durability_is_an_error_that_names_an_alternative() {
    let server = Server::start().unwrap();
    let durability = Durability::replicated(1, PATIENCE);
    for node in [
        RedisNode::new(multiplexed(&server).await),
        RedisNode::new(manager(&server).await),
    ] {
        let error = node.unwrap().durable(durability).unwrap_err();
        assert!(
            error.to_string().contains("create the node from a URL"),
            "{error}"
        );
    }
    RedisNode::new(client(&server))
        .unwrap()
        .durable(durability)
        .unwrap();
}

#[tokio::test]
async fn subscribing_with_a_connection_is_an_error_that_names_an_alternative() {
    let server = Server::start().unwrap();
    let node = RedisNode::new(manager(&server).await).unwrap();
    for error in [
        node.clone()
            .subscribe_with(multiplexed(&server).await)
            .unwrap_err(),
        node.subscribe_with(manager(&server).await).unwrap_err(),
    ] {
        assert!(error.to_string().contains("pass a client"), "{error}");
    }
}

#[tokio::test]
async fn with_a_connection_manager_a_restart_between_two_requests_costs_no_vote() {
    let server = Server::start().unwrap();
    let node = patient(RedisNode::new(manager(&server).await).unwrap());
    assert!(votes(&node).await);
    restart_costs_no_vote(&node, server).await;
}
