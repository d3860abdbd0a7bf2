//! Verifies behavior specific to the `redis` crate's adapter against real Redis servers.

mod borrowed;
mod pool;
mod python_interop;
mod python_lock;
mod tls;

use redis::{AsyncConnectionConfig, aio::MultiplexedConnection};
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::{clients::redis_client, install_crypto_provider, with_test_timeouts},
    server::Server,
};

fn node(server: &Server) -> RedisNode {
    open(&server.url())
}

/// Opens a node with timeouts generous enough for a loaded machine.
fn open(url: &str) -> RedisNode {
    install_crypto_provider();
    with_test_timeouts(RedisNode::open(url).unwrap())
}

/// Opens a multiplexed connection with no timeouts.
async fn multiplexed(server: &Server) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    redis_client(server)
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap()
}
