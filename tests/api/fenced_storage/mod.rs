//! Storage that compares fencing tokens rejects late writes. The same storage without the
//! comparison loses updates.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod counters;
mod file;
mod holders;
mod late_write;
mod memory;
mod redis;
mod sql;
