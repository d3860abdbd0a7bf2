//! What the library writes to logs, and that it contains no secrets.
//!
//! These tests are a program of their own, because a `tracing` subscriber on one thread raises the
//! log level of the whole process. The library would then take other paths in unrelated tests.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod levels;
mod secrets_in_memory;
mod secrets_on_servers;
