//! Tests of the harness itself: `redlocks_tests::server` and `redlocks_tests::outages`.
//!
//! A part of the harness needs a test here only if its failure would not make another test fail.

mod outages;
mod proxy;
mod server;
mod topologies;
