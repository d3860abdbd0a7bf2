//! Verifies behavior specific to the `fred` adapter, mostly against real Redis servers.

mod at_most_once;
mod clients;
mod config;
mod connection;
mod fake_pubsub;
mod notifications;
mod tls;
mod urls;

use redlocks::fred::FredNode;
use redlocks_tests::{adapter::with_test_timeouts, server::Server};

fn node(server: &Server) -> FredNode {
    open(&server.url())
}

/// Opens a node with timeouts generous enough for a loaded machine.
fn open(url: &str) -> FredNode {
    with_test_timeouts(FredNode::open(url).unwrap())
}
