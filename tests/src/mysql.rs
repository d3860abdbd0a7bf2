//! A real server for tests, MariaDB or MySQL: [`MySql`].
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
//! The program is `mariadbd` or `mysqld`, on the `PATH` or in `/usr/sbin`. The environment variable
//! `REDLOCKS_MYSQL` can give the path of another one. If there is none, tests fail. They are never
//! skipped.

mod program;
mod server;

pub use self::server::{MySql, MySqlOptions};

/// The key of a lock's record, as an SQL string.
#[must_use]
pub fn key_of(name: &str) -> String {
    format!("'{}'", crate::backend::record_key(name))
}
