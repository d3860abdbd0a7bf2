//! The adapter for sqlx 0.8.

use ::sqlx_0_8 as sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_client.rs"]
mod sqlx_client;

const fn statement(sql: &str) -> &str {
    sql
}
