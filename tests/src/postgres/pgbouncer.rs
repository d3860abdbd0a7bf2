//! A connection pooler in front of a server.

use std::{fs, process::Child};

use super::{ADMIN, Postgres, programs, url};
use crate::server::{
    Proxy, ServerError,
    port::{self, Port},
    programs as shared,
    temp_dir::TempDir,
};

/// PgBouncer in transaction mode. It ends when this is dropped, even by a panic.
#[derive(Debug)]
pub struct PgBouncer {
    process: Child,
    port: Port,
    dir: TempDir,
}

impl PgBouncer {
    /// Starts the pooler, and waits until it accepts connections.
    ///
    /// It accepts any role and password, and logs in as the administrator.
    pub fn start(server: &Postgres) -> Result<Self, ServerError> {
        Self::start_with(server, &format!("user={ADMIN}"), "any")
    }

    /// Starts a pooler that checks each client's credentials against the server's roles.
    pub fn start_with_authentication(server: &Postgres) -> Result<Self, ServerError> {
        Self::start_with(server, &format!("auth_user={ADMIN}"), "md5")
    }

    fn start_with(
        server: &Postgres,
        user_option: &str,
        auth_type: &str,
    ) -> Result<Self, ServerError> {
        let dir = TempDir::new()?;
        programs::hand_over(dir.path())?;
        let port = port::free().ok_or_else(port::none_free)?;
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} {user_option}\n\
             [pgbouncer]\nlisten_port = {}\nauth_type = {auth_type}\n{SETTINGS}",
            server.port(),
            port.number
        );
        let file = dir.path().join("pgbouncer.ini");
        fs::write(&file, settings)?;
        programs::hand_over(&file)?;
        let mut command = programs::command(&programs::pgbouncer()?, dir.path())?;
        let process = command.arg(file).spawn()?;
        let mut pooler = Self { process, port, dir };
        let port = pooler.port.number;
        let folder = pooler.dir.path();
        let is_ready = || shared::log(folder).contains("process up");
        shared::wait_until_ready(&mut pooler.process, port, folder, is_ready)?;
        Ok(pooler)
    }

    /// The URL for clients. It has no parameters.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// The port on 127.0.0.1.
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

    /// The number of client connections.
    pub fn connections(&self) -> Result<usize, ServerError> {
        let rows = programs::psql("127.0.0.1", self.port(), "pgbouncer", "SHOW CLIENTS")?;
        let of_clients = rows.lines().filter(|row| !row.contains("|pgbouncer|"));
        Ok(of_clients.count())
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// With `server_round_robin`, a client often gets another server connection for its next
/// transaction. By default, PgBouncer would wait for 15 seconds after a failed attempt to connect.
const SETTINGS: &str = "\
listen_addr = 127.0.0.1
unix_socket_dir =
admin_users = postgres
pool_mode = transaction
server_round_robin = 1
server_login_retry = 0
";
