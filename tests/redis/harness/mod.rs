//! Verifies the test harness itself (`redlocks_tests::server` and `redlocks_tests::outages`)
//! against real Redis servers.
//!
//! Only add a test here for harness bugs that wouldn't cause any other test to fail.

mod outages;
mod proxy;
mod server;
mod topologies;
