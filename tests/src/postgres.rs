//! Real servers for tests: [`Postgres`] and [`PgBouncer`].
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
//! The programs are searched on the `PATH`, and where Debian installs them. If they are missing,
//! tests fail. They are never skipped.

mod pgbouncer;
mod programs;
mod server;
mod template;

pub use self::{
    pgbouncer::PgBouncer,
    server::{Postgres, PostgresOptions},
};

/// The URL of the database `postgres`. `login` is a role, or a role and a password with a colon.
pub(crate) fn url(login: &str, port: u16) -> String {
    format!("postgres://{login}@127.0.0.1:{port}/postgres")
}

/// The role of the administrator. It and its members need no password.
pub const ADMIN: &str = "postgres";

/// The role of the tests that run on each store. It logs in without SCRAM, which takes a client
/// hundreds of milliseconds in an unoptimised build.
pub(crate) const APPLICATION: &str = "application";
