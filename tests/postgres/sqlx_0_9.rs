//! The tests of `sqlx_pool.rs` for this version.

use ::sqlx_0_9 as sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_pool.rs"]
mod sqlx_pool;
