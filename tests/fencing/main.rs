//! Storage that compares fencing tokens rejects late writes. The same storage without the
//! comparison loses updates.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod counters;
#[path = "../../examples/fenced_file.rs"]
#[expect(dead_code, reason = "the tests of the examples run it")]
mod fenced_file;
#[path = "../../examples/fenced_redis.rs"]
#[expect(dead_code, reason = "the tests of the examples run it")]
mod fenced_redis;
#[path = "../../examples/fenced_sql.rs"]
#[expect(dead_code, reason = "the tests of the examples run it")]
mod fenced_sql;
mod file;
mod holders;
mod late_write;
mod memory;
mod redis;
mod sql;
