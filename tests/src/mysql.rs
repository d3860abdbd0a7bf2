//! Runs a real MariaDB or MySQL server for tests. See [`MySql`].
//!
//! ```no_run
//! use redlocks_tests::mysql::MySql;
//!
//! let mut server = MySql::start()?;
//! server.sql("CREATE TABLE numbers AS SELECT 7 AS number")?;
//! server.kill();
//! server.restart()?; // on the same port, with its data
//! assert_eq!(server.sql("SELECT number FROM numbers")?, "7");
//! # Ok::<(), redlocks_tests::server::ServerError>(())
//! ```
//!
//! The harness looks for `mariadbd` or `mysqld` on the `PATH` and in `/usr/sbin`. Set
//! `REDLOCKS_MYSQL` to the path of a binary to override this. If none is found, tests fail rather
//! than being skipped.

mod program;
mod server;

pub use self::server::{MySql, MySqlOptions};

/// Returns a lock's record key as an SQL string literal.
#[must_use]
pub fn key_literal(name: &str) -> String {
    format!("'{}'", crate::backend::record_key(name))
}
