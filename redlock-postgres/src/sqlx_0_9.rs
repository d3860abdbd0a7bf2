//! The SQLx 0.9 adapter.

use ::sqlx_0_9 as sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_client.rs"]
mod sqlx_client;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_connection.rs"]
mod sqlx_connection;

/// The only user input in the node's statements is the validated schema and table names, and the
/// hex-encoded application name.
fn statement(sql: &str) -> sqlx::SqlStr {
    sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(sql))
}
