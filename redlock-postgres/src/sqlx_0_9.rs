//! The adapter for sqlx 0.9.

use ::sqlx_0_9 as sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_client.rs"]
mod sqlx_client;

/// The statements of the node contain no input but the checked names of the schema and the table.
const fn statement(sql: &str) -> sqlx::AssertSqlSafe<&str> {
    sqlx::AssertSqlSafe(sql)
}
