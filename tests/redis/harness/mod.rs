//! Tests of the harness itself: `redlocks_tests::server`.

mod proxy;
mod server;
mod topologies;
