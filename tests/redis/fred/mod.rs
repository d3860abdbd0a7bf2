//! What concerns only the `fred` crate.

mod at_most_once;
mod clients;
mod connection;
mod contract;
mod notifications;
mod simulated_server;
mod tls;
mod urls;

use redlocks::fred::FredNode;
use redlocks_tests::{adapter::with_test_timeouts, server::Server};

fn node(server: &Server) -> FredNode {
    open(&server.url())
}

/// A node with timeouts that are long enough for a busy machine.
fn open(url: &str) -> FredNode {
    with_test_timeouts(FredNode::open(url).unwrap())
}
