//! Runs the SQLx tests with SQLx 0.8 against a real PostgreSQL server.

use ::sqlx;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_pool.rs"]
mod sqlx_pool;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_pool_rules.rs"]
mod sqlx_pool_rules;

#[allow(clippy::duplicate_mod, reason = "compiled once per SQLx version")]
#[path = "sqlx_transactions.rs"]
mod sqlx_transactions;
