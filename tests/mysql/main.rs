//! Verifies MySQL- and MariaDB-specific behavior against real servers. Tests that apply to every
//! backend are in `tests/backends`.
//!
//! | Module | Covers |
//! |---|---|
//! | `batches` | Swapping several records in one statement |
//! | `connections` | TLS, handshakes, idle connections and session defaults |
//! | `errors` | Authentication, privileges, incompatible tables and read-only servers |
//! | `table` | Table creation, sweeping, row locks and unsafe server settings |

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod batches;
mod connections;
mod errors;
mod support;
mod table;
