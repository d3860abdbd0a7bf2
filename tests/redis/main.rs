//! Tests on real Redis servers.
//!
//! | module | subject |
//! |---|---|
//! | `faults` | a node whose server dies, hangs, rejects requests or answers wrongly |
//! | `node` | a node on a healthy server |
//! | `topologies` | a cluster or sentinels as one node |
//! | `redis_rs`, `fred` | what concerns only one client library |
//! | `conformance` | the conformance suite, for each kind of node |
//! | `connections` | nodes on the client, pool or connection of a program |
//! | `locks` | whole locks on several servers |
//! | `managed` | locks on servers as managed services run them |
//! | `examples`, `fenced_value` | the example programs, and the script of `fenced_redis` |
//! | `harness` | the test servers, the proxy and the outage suite themselves |
//!
//! A test that takes a `redlocks_tests::Adapter` runs once for each client library.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod cluster;
mod conformance;
mod connections;
mod examples;
mod faults;
mod fenced_value;
mod fred;
mod fuzz_corpus;
mod harness;
mod locks;
mod managed;
mod node;
mod redis_rs;
mod sentinel;
mod support;
