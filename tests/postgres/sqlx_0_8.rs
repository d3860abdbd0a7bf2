//! The tests of `sqlx_pool.rs` for this version.

use ::sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_pool.rs"]
mod sqlx_pool;
