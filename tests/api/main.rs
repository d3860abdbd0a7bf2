//! Tests of the public API that need no server. The nodes are in memory.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod blocking;
mod determinism;
mod documented_metrics;
mod fenced_storage;
mod in_memory;
mod job_runner;
mod lock;
mod open;
mod owned_futures;
mod recipes;
mod recorded_metrics;
mod signatures;
mod support;
