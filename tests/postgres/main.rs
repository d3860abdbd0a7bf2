//! Verifies PostgreSQL-specific behavior against real servers and PgBouncer. Tests that apply to
//! every backend are in `tests/backends`.
//!
//! | Module | Covers |
//! |---|---|
//! | `conformance`, `outages` | The shared suites, through PgBouncer and with other clients |
//! | `connections` | Reconnects, TLS and secret redaction |
//! | `credentials` | Renewed and unusable certificate and password files |
//! | `runtimes` | Sharing a node between Tokio runtimes |
//! | `notifications` | Notification routing |
//! | `failover` | Multi-host URLs and standby promotion |
//! | `high_latency` | Admission control on slow links |
//! | `sqlx_0_8`, `sqlx_0_9` | Nodes created from an SQLx pool |
//! | `pitfalls` | PostgreSQL behavior that has broken other lock libraries |
//! | `other_sessions` | Interference from operators, dead clients and attackers |
//! | `administrators` | Replication, restores and superusers |
//! | `commits` | Slow disks and synchronous standbys |
//! | `table` | Creating, naming, versioning and sweeping the lock table |
//! | `setup_script` | Search path safety during setup |
//! | `row_versions` | Long-lived snapshots and concurrent updates |
//! | `fencing` | Transaction fencing |
//! | `fenced_leader` | The book's example of a fenced transaction, cancelled during `BEGIN` |
//! | `lost_updates` | Transaction fencing with frozen processes and server crashes |
//! | `rollout` | The book's example of migrating from advisory locks |
//! | `redis_migration` | Migrating from Redis to PostgreSQL |
//! | `web_handler` | The axum example, with a client that disconnects |
//! | `harness` | The test servers themselves |

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod administrators;
mod commits;
mod conformance;
mod connections;
mod credentials;
mod failover;
mod fenced_leader;
mod fencing;
mod harness;
mod high_latency;
mod lost_updates;
mod notifications;
mod other_sessions;
mod outages;
mod pitfalls;
mod redis_migration;
mod rollout;
mod row_versions;
mod runtimes;
mod setup_script;
mod sqlx_0_8;
#[cfg(feature = "sqlx-0-9")]
mod sqlx_0_9;
mod support;
mod table;
mod web_handler;
