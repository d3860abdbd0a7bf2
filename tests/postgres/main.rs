//! Tests that concern only PostgreSQL. Those that run on each store are in `tests/stores`.
//!
//! | module | subject |
//! |---|---|
//! | `conformance`, `outages` | the two suites, through PgBouncer and with other clients |
//! | `connections` | TLS, and the search for passwords and tokens |
//! | `channels` | which connections receive a notification |
//! | `failover` | URLs with a primary and its standby |
//! | `sqlx_0_8`, `sqlx_0_9` | nodes for a pool of sqlx |
//! | `pitfalls` | behaviour of PostgreSQL that has broken other lock libraries |
//! | `other_sessions` | other users of the database: operators, dead clients and attackers |
//! | `administrators` | replication, restores and superusers |
//! | `commits` | slow disks and synchronous standbys |
//! | `table` | creating, naming, versioning and sweeping the table |
//! | `setup_script` | the search path while the table is created |
//! | `row_versions` | long snapshots, and updates that race with a request |
//! | `transactions` | the statement that protects a transaction of the holder |
//! | `counter` | the same, with processes that are frozen and a server that is killed |
//! | `rollout` | the book's leader that also holds an advisory lock |
//! | `with_redis` | moving from Redis to PostgreSQL |
//! | `web_handler` | the example for axum, with a client that hangs up |
//! | `harness` | the test servers themselves |

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod administrators;
mod channels;
mod commits;
mod conformance;
mod connections;
mod counter;
mod failover;
mod harness;
mod high_latency;
mod other_sessions;
mod outages;
mod pitfalls;
mod rollout;
mod row_versions;
mod setup_script;
mod sqlx_0_8;
#[cfg(feature = "sqlx-0-9")]
mod sqlx_0_9;
mod support;
mod table;
mod transactions;
mod web_handler;
mod with_redis;
