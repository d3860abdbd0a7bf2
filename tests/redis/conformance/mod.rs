//! Runs the conformance suite of `redlock-testkit` for all nodes of this workspace. For the main
//! nodes, each rule is a test.
//!
//! This prints a table of all rules and these nodes:
//!
//! `cargo test --all-features --test conformance -- --ignored --nocapture report`
//!
//! A new adapter for Redis needs a `Kind`, and a test in `connections`.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod connections;
mod fred;
#[path = "../connections/kind.rs"]
mod kind;
mod memory;
mod on_server;
mod python_lock;
mod redis_rs;
mod report;
mod sqlite;
