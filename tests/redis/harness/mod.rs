//! Tests of the harness itself: `redlocks_tests::server` and `redlocks_tests::outages`.

mod outages;
mod proxy;
mod server;
mod topologies;
