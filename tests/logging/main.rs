//! Verifies what the library logs and that it never leaks secrets, against in-memory nodes and real
//! servers.
//!
//! These tests need their own binary, because installing a `tracing` subscriber on one thread
//! raises the log level for the whole process. That would change the code paths that unrelated
//! tests exercise.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod jobs;
mod levels;
mod secrets_in_memory;
mod secrets_on_servers;
