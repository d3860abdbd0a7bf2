//! Exposes the examples that contain reusable code as modules, so that `tests/` can exercise them.

#![cfg(feature = "library")]
#![expect(dead_code, reason = "only the examples call their `main` functions")]

pub mod axum;
pub mod custom_node;
pub mod custom_postgres_client;
pub mod custom_redis_client;
pub mod fenced_redis;
pub mod fenced_sql;
