//! Runs the `redlock-testkit` conformance suite against real servers for every kind of Redis node.
//!
//! The main node types get one test per rule. To cover a new adapter, add a `Kind` variant and a
//! test in `connections`.

mod connections;
mod fred;
mod on_server;
mod python_lock;
mod redis_rs;
