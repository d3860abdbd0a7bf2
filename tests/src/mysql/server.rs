//! Starts, configures and controls a MySQL server.

use std::{fs, path::Path, process::Child, thread};

use rustix::process::{Pid, Signal, kill_process};
use sqlx::{
    ConnectOptions, Connection, Executor, Row,
    mysql::{MySqlConnectOptions, MySqlRow, MySqlSslMode},
};
use tokio::{runtime::Builder, time::timeout};

use super::program::Program;
use crate::server::{
    Proxy, ServerError,
    certificate::Certificate,
    port::{self, Port},
    programs::{self, TIMEOUT},
    temp_dir::TempDir,
    template,
};

/// A running server with an empty database named `shop`. Dropping it kills the server and deletes
/// its data, even during a panic.
///
/// The administrator is `root`, with no password.
#[derive(Debug)]
pub struct MySql {
    process: Child,
    program: &'static Program,
    arguments: Vec<String>,
    port: Port,
    certificate: Option<Certificate>,
    dir: TempDir,
}

/// Options for starting a [`MySql`] server.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct MySqlOptions {
    settings: Vec<String>,
    uses_tls: bool,
}

impl MySqlOptions {
    /// Returns the defaults: a small cache, no TLS, and data in a temporary directory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Passes `--name=value` to the server.
    pub fn set(mut self, name: &str, value: &str) -> Self {
        self.settings.push(format!("--{name}={value}"));
        self
    }

    /// Requires TLS, using a self-signed [certificate](MySql::certificate).
    pub const fn tls(mut self) -> Self {
        self.uses_tls = true;
        self
    }

    /// Starts the server and waits until it accepts connections.
    pub fn start(self) -> Result<MySql, ServerError> {
        let program = Program::installed()?;
        let dir = TempDir::new()?;
        let dir_path = dir.path();
        template::copy(&program.template, &dir_path.join("data"), |_| Ok(()))?;
        let init_file = dir_path.join("init.sql");
        fs::write(&init_file, "CREATE DATABASE IF NOT EXISTS shop;\n")?;
        let certificate = self.uses_tls.then(|| Certificate::create(dir_path));
        let certificate = certificate.transpose()?;
        let port = port::free().ok_or_else(port::none_free)?;

        let mut arguments = vec![
            "--bind-address=127.0.0.1".to_owned(),
            format!("--port={}", port.number),
            format!("--socket={}", dir_path.join(SOCKET).display()),
            format!("--init-file={}", init_file.display()),
        ];
        match &certificate {
            Some(Certificate { certificate, key }) => arguments.extend([
                format!("--ssl-cert={}", certificate.display()),
                format!("--ssl-key={}", key.display()),
                "--require-secure-transport=ON".to_owned(),
            ]),
            None if program.is_mariadb() => arguments.push("--skip-ssl".to_owned()),
            // No option disables TLS in every MySQL version, but an unusable certificate does.
            None => arguments.push(format!("--ssl-cert={}/missing.pem", dir_path.display())),
        }
        arguments.extend(self.settings);

        let mut server = MySql {
            process: program.command(dir_path)?.args(&arguments).spawn()?,
            program,
            arguments,
            port,
            certificate,
            dir,
        };
        server.wait_until_ready()?;
        Ok(server)
    }
}

/// Setup, addresses and queries.
impl MySql {
    /// Starts a server with the [default settings](MySqlOptions::new).
    pub fn start() -> Result<Self, ServerError> {
        MySqlOptions::new().start()
    }

    /// Returns `true` if the server is MariaDB rather than MySQL.
    #[must_use]
    pub fn is_mariadb(&self) -> bool {
        self.program.is_mariadb()
    }

    /// Returns the administrator's URL, without a query string.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// Returns a URL that authenticates as `user`.
    #[must_use]
    pub fn url_for(&self, user: &str, password: &str) -> String {
        url(&format!("{user}:{password}"), self.port())
    }

    /// Returns the loopback port that the server listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Returns the path to the PEM certificate, if [TLS](MySqlOptions::tls) is enabled.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        let created = self.certificate.as_ref()?;
        Some(&created.certificate)
    }

    /// Returns the server's full log, including output from before any restarts.
    #[must_use]
    pub fn log(&self) -> String {
        programs::log(self.dir.path())
    }

    /// Starts a proxy in front of this server.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(ADMIN, port))
    }

    /// Runs `sql` as the administrator on a new connection to `shop`. Returns one line per row,
    /// with columns separated by `|` and NULL as an empty string.
    pub fn sql(&self, sql: &str) -> Result<String, ServerError> {
        run(&self.dir.path().join(SOCKET), sql)
    }

    /// Returns the client connection IDs, excluding connections opened by [`sql`](Self::sql).
    pub fn connections(&self) -> Result<Vec<String>, ServerError> {
        let ids =
            self.sql("SELECT id FROM information_schema.processlist WHERE host LIKE '%:%'")?;
        Ok(ids.lines().map(str::to_owned).collect())
    }
}

/// Fault injection.
impl MySql {
    /// Suspends the server (SIGSTOP), leaving its connections open but unresponsive.
    pub fn suspend(&mut self) {
        if programs::is_running(&mut self.process) {
            programs::suspend(&self.process);
        }
    }

    /// Resumes a suspended server (SIGCONT).
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
    }

    /// Kills the server (SIGKILL) to simulate a crash, and waits for it to exit.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Kills the server if it's running, then restarts it with the same port and data.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        let mut command = self.program.command(self.dir.path())?;
        self.process = command.args(&self.arguments).spawn()?;
        self.wait_until_ready()
    }

    fn wait_until_ready(&mut self) -> Result<(), ServerError> {
        let dir_path = self.dir.path();
        let is_ready = || run(&dir_path.join(SOCKET), "SELECT 1").is_ok();
        programs::wait_until_ready(&mut self.process, self.port.number, dir_path, is_ready)
    }

    fn signal(&mut self, signal: Signal) {
        if programs::is_running(&mut self.process) {
            let _ = kill_process(Pid::from_child(&self.process), signal);
        }
    }
}

impl Drop for MySql {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Builds a URL for the `shop` database. `credentials` is `user` or `user:password`.
fn url(credentials: &str, port: u16) -> String {
    format!("mysql://{credentials}@127.0.0.1:{port}/shop")
}

/// Runs `sql` on a separate thread, since the caller may already be inside a runtime.
fn run(socket: &Path, sql: &str) -> Result<String, ServerError> {
    let options = MySqlConnectOptions::new()
        .socket(socket)
        .ssl_mode(MySqlSslMode::Disabled)
        .username(ADMIN)
        .database("shop");
    let fetch = async || {
        let mut connection = options.connect().await?;
        let rows = connection.fetch_all(sql).await?;
        connection.close().await?;
        rows.iter()
            .map(format_row)
            .collect::<sqlx::Result<Vec<_>>>()
    };
    let block = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        match runtime.block_on(async { timeout(TIMEOUT, fetch()).await }) {
            Ok(Ok(lines)) => Ok(lines.join("\n")),
            Ok(Err(error)) => Err(ServerError::Sql(error.to_string())),
            Err(_) => Err(ServerError::TimedOut("a statement")),
        }
    };
    let joined = thread::scope(|scope| scope.spawn(block).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Formats a row as one line. Unprepared statements return every column as text.
fn format_row(row: &MySqlRow) -> sqlx::Result<String> {
    let column = |index| {
        let bytes: Option<&[u8]> = row.try_get_unchecked(index)?;
        Ok(String::from_utf8_lossy(bytes.unwrap_or_default()))
    };
    let columns: sqlx::Result<Vec<_>> = (0..row.len()).map(column).collect();
    Ok(columns?.join("|"))
}

const ADMIN: &str = "root";
const SOCKET: &str = "socket";
