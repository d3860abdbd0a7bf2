//! Runs real [`Postgres`] and [`PgBouncer`] servers for tests.
//!
//! ```no_run
//! use redlocks_tests::postgres::Postgres;
//!
//! let mut server = Postgres::start()?;
//! server.sql("CREATE TABLE numbers AS SELECT 7 AS number")?;
//! server.kill();
//! server.restart()?; // on the same port, with its data
//! assert_eq!(server.sql("SELECT number FROM numbers")?, "7");
//! # Ok::<(), redlocks_tests::server::ServerError>(())
//! ```
//!
//! The harness looks for the binaries on the `PATH` and in Debian's install locations. If they're
//! missing, tests fail rather than being skipped.

mod pgbouncer;
mod programs;
mod server;
mod template;

pub use self::{
    pgbouncer::{PgBouncer, PoolMode},
    server::{Postgres, PostgresOptions},
};

/// Builds a URL for the `postgres` database. `credentials` is `role` or `role:password`.
pub(crate) fn url(credentials: &str, port: u16) -> String {
    format!("postgres://{credentials}@127.0.0.1:{port}/postgres")
}

/// The administrator role. Neither it nor its members need a password.
pub const ADMIN: &str = "postgres";

/// The role used by backend-independent tests. It authenticates without SCRAM, which costs the
/// client hundreds of milliseconds in a debug build.
pub(crate) const APPLICATION: &str = "application";
