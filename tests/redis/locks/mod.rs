//! The lock on real servers, which the tests start and stop.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod blocking;
mod caching;
mod common;
mod examples;
mod fences;
mod history;
mod holding;
mod misconfigured;
mod multi_lock;
mod other_clients;
mod outages;
mod program_exit;
mod queue;
mod recipes;
mod restarts;
mod single_faults;
mod soak;
mod support;
