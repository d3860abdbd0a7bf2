//! Tests on real servers of MariaDB or MySQL.
//!
//! | module | subject |
//! |---|---|
//! | `conformance`, `outages` | the two suites, and a history under crashes |
//! | `recipes` | whole locks, and the tools that are built from them |
//! | `programs` | a program that blocks its runtime, or ends |
//! | `quorums` | MySQL beside Redis, and a table that is listed twice |
//! | `connections` | TLS, idle connections, and the defaults of a session |
//! | `errors` | logins, privileges, foreign tables and read-only servers |
//! | `table` | creating and sweeping the table, row locks, and risks |

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod conformance;
mod connections;
mod errors;
mod outages;
mod programs;
mod quorums;
#[path = "../postgres/recipes.rs"]
mod recipes;
mod support;
mod table;
