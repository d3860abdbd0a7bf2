//! What concerns only the `fred` crate.

mod borrowed;
mod cluster;
mod connection;
mod contract;
mod notifications;
mod sent_once;
mod sentinel;
mod simulated_server;
mod tls;
mod urls;

use fred::types::{
    Builder,
    config::{Config, ReconnectPolicy},
};
use redlocks::fred::FredNode;
use redlocks_tests::{adapter::patient, server::Server};

fn node(server: &Server) -> FredNode {
    open(&server.url())
}

/// A node with timeouts that are long enough for a busy machine.
fn open(url: &str) -> FredNode {
    patient(FredNode::open(url).unwrap())
}

/// Builds clients and pools that always reconnect, and by default send an unanswered command again.
fn reconnecting(config: Config) -> Builder {
    let mut builder = Builder::from_config(config);
    builder.set_policy(ReconnectPolicy::new_constant(0, 10));
    builder.with_connection_config(|settings| settings.max_command_attempts = 3);
    builder
}
