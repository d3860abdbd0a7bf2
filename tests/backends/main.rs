//! The tests that run on a real server of each store.
//!
//! | module | subject |
//! |---|---|
//! | `conformance`, `outages` | the two suites, and a history under crashes |
//! | `recipes` | whole locks, their order, and the tools that are built from them |
//! | `quorums` | a store beside Redis, and one that is listed twice |
//! | `stalls` | a server that stalls or restarts, with default settings |
//! | `blocked_runtime` | a program that computes without `.await` |
//! | `process_exit` | a program that ends while it holds a lock |
//!
//! The search for secrets in `tests/logging` and some tests of the command run on each store too.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod blocked_runtime;
mod conformance;
mod outages;
mod process_exit;
mod quorums;
mod recipes;
mod stalls;
mod support;
