//! Tests the blocking API on in-memory nodes.
//!
//! Blocking threads can't use a virtual clock, so these tests run in real time. They use long TTLs
//! unless they're waiting for a lock to expire.

mod compute;
mod forwarding;
mod listing;
mod release;
mod shutdown;
mod support;
mod threads;
