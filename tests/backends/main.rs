//! Verifies the behavior required of every backend, against real servers.
//!
//! | Module | Covers |
//! |---|---|
//! | `conformance`, `outages` | The shared suites, and mutual exclusion under crashes |
//! | `recipes` | End-to-end locking, FIFO fairness and the recipes |
//! | `quorums` | Mixed-backend quorums and duplicate servers |
//! | `limits` | Names and sets at and beyond the size limits |
//! | `stalls` | Server stalls and restarts, with default settings |
//! | `blocked_runtime` | Holders that never yield to the runtime |
//! | `shared_client` | One client shared by workers that each have a runtime |
//! | `process_exit` | Processes that exit while holding a lock |
//! | `deploys` | Schedules during a rolling deploy, on async, blocking and CLI hosts |
//! | `steering`, `tenants` | Retrying and rerunning a schedule's tick, and per-tenant schedules |
//!
//! The secret leak checks in `tests/logging` and some CLI tests also run on every backend.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod blocked_runtime;
mod conformance;
mod deploys;
mod limits;
mod outages;
mod process_exit;
mod quorums;
mod recipes;
mod shared_client;
mod stalls;
mod steering;
mod support;
mod tenants;
