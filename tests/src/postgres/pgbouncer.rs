//! Runs the PgBouncer connection pooler in front of a test server.

use std::{fs, process::Child};

use super::{ADMIN, Postgres, programs, url};
use crate::server::{
    Proxy, ServerError,
    port::{self, Port},
    programs as shared,
    temp_dir::TempDir,
};

/// A PgBouncer process. It's killed on drop, even during a panic.
#[derive(Debug)]
pub struct PgBouncer {
    process: Child,
    port: Port,
    dir: TempDir,
}

/// How long a client keeps its server connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMode {
    /// Until its transaction completes.
    Transaction,
    /// Until it disconnects.
    Session,
}

impl PgBouncer {
    /// Starts the pooler in transaction mode and waits until it accepts connections.
    ///
    /// The pooler accepts any credentials and connects to the server as the administrator.
    pub fn start(server: &Postgres) -> Result<Self, ServerError> {
        Self::start_as(server, ADMIN, PoolMode::Transaction)
    }

    /// Starts a pooler that connects to the server as `role`, which must not need a password.
    pub fn start_as(server: &Postgres, role: &str, mode: PoolMode) -> Result<Self, ServerError> {
        let mode = match mode {
            PoolMode::Transaction => "transaction",
            PoolMode::Session => "session",
        };
        Self::start_with(server, &format!("user={role} pool_mode={mode}"), "any")
    }

    /// Starts a pooler that checks each client's credentials against the server's roles.
    pub fn start_with_authentication(server: &Postgres) -> Result<Self, ServerError> {
        Self::start_with(server, &format!("auth_user={ADMIN}"), "md5")
    }

    fn start_with(
        server: &Postgres,
        database_options: &str,
        auth_type: &str,
    ) -> Result<Self, ServerError> {
        let dir = TempDir::new()?;
        programs::chown_to_server(dir.path())?;
        let port = port::free().ok_or_else(port::none_free)?;
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} {database_options}\n\
             [pgbouncer]\nlisten_port = {}\nauth_type = {auth_type}\n{SETTINGS}",
            server.port(),
            port.number
        );
        let file = dir.path().join("pgbouncer.ini");
        fs::write(&file, settings)?;
        programs::chown_to_server(&file)?;
        let mut command = programs::command(&programs::pgbouncer()?, dir.path())?;
        let process = command.arg(file).spawn()?;
        let mut pooler = Self { process, port, dir };
        let port = pooler.port.number;
        let dir = pooler.dir.path();
        let is_ready = || shared::log(dir).contains("process up");
        shared::wait_until_ready(&mut pooler.process, port, dir, is_ready)?;
        Ok(pooler)
    }

    /// Returns the URL that clients connect to, without a query string.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// Returns the loopback port that the pooler listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Starts a proxy in front of this pooler.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(ADMIN, port))
    }

    /// Rejects new client connections, as an operator would during maintenance.
    pub fn disable(&self) -> Result<(), ServerError> {
        programs::psql("127.0.0.1", self.port(), "pgbouncer", "DISABLE postgres").map(drop)
    }

    /// Returns the number of client connections.
    pub fn connections(&self) -> Result<usize, ServerError> {
        let rows = programs::psql("127.0.0.1", self.port(), "pgbouncer", "SHOW CLIENTS")?;
        let clients = rows.lines().filter(|row| !row.contains("|pgbouncer|"));
        Ok(clients.count())
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// `server_round_robin` makes it likely that a client's next transaction uses a different server
/// connection. `server_login_retry` removes the default 15-second delay after a failed connection
/// attempt.
const SETTINGS: &str = "\
listen_addr = 127.0.0.1
unix_socket_dir =
admin_users = postgres
pool_mode = transaction
server_round_robin = 1
server_login_retry = 0
";
