//! The tests of the files below for this version.

use ::sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_pool.rs"]
mod sqlx_pool;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_pool_rules.rs"]
mod sqlx_pool_rules;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_transactions.rs"]
mod sqlx_transactions;
