//! Tests that concern only MariaDB and MySQL. Those that run on each store are in `tests/stores`.
//!
//! | module | subject |
//! |---|---|
//! | `connections` | TLS, logins, idle connections, and the defaults of a session |
//! | `errors` | privileges, foreign tables and read-only servers |
//! | `table` | creating and sweeping the table, row locks, and risks |

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod connections;
mod errors;
mod support;
mod table;
