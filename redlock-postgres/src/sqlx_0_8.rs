//! The SQLx 0.8 adapter.

use ::sqlx_0_8 as sqlx;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_client.rs"]
mod sqlx_client;

#[allow(clippy::duplicate_mod, reason = "one source serves both versions")]
#[path = "sqlx_connection.rs"]
mod sqlx_connection;

const fn statement(sql: &str) -> &str {
    sql
}
