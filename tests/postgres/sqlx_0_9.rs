//! Runs the SQLx tests with SQLx 0.9 against a real PostgreSQL server.

use ::sqlx_0_9 as sqlx;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_pool.rs"]
mod sqlx_pool;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_pool_limits.rs"]
mod sqlx_pool_limits;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_statements.rs"]
mod sqlx_statements;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_fencing.rs"]
mod sqlx_fencing;
