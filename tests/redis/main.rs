//! Verifies the Redis backend against real Redis servers.
//!
//! | Module | Covers |
//! |---|---|
//! | `node` | A single node on a healthy server |
//! | `faults` | A node whose server crashes, hangs, rejects requests or sends invalid replies |
//! | `cluster` | Redis Cluster: routing, failover, resharding, listing and notifications |
//! | `sentinel` | Redis Sentinel: master discovery, authentication and failover |
//! | `redis_rs`, `fred` | Behavior specific to one client library |
//! | `conformance` | The conformance suite, run against each kind of node |
//! | `connections` | Nodes built from the application's own client, pool or connection |
//! | `locks` | Locks and recipes end to end, including quorum loss and fairness |
//! | `managed` | Managed service setups: eviction, TLS and credential rotation |
//! | `examples`, `fenced_value` | The example programs and the `fenced_redis` script |
//! | `fuzz_corpus` | The saved fuzz inputs, which need no server |
//! | `harness` | The test servers, proxy and outage suite themselves |
//!
//! Tests that take a `redlocks_tests::Adapter` run once per client library.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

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
