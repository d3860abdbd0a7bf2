//! Tests the public API against in-memory nodes. No server is required.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod blocking;
mod call_shapes;
mod determinism;
mod documented_metrics;
mod fenced_storage;
mod in_memory;
mod input;
mod job_runner;
mod lock;
mod nesting;
mod open;
mod owned_futures;
mod recipes;
mod recorded_metrics;
mod signatures;
mod support;
