//! What concerns only the `fred` crate.

mod clients;
mod cluster;
mod connection;
mod contract;
mod notifications;
mod sent_once;
mod sentinel;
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
