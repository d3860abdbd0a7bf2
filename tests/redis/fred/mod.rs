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
use redlocks_tests::{adapter::patient, server::Server};

fn node(server: &Server) -> FredNode {
    open(&server.url())
}

/// A node with timeouts that are long enough for a busy machine.
fn open(url: &str) -> FredNode {
    patient(FredNode::open(url).unwrap())
}
