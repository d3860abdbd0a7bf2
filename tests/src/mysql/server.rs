//! A server and its settings.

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

/// A server with the empty database `shop`. It ends when this is dropped, even by a panic, and its
/// data is deleted.
///
/// The administrator is `root`, and needs no password.
#[derive(Debug)]
pub struct MySql {
    process: Child,
    program: &'static Program,
    arguments: Vec<String>,
    port: Port,
    certificate: Option<Certificate>,
    dir: TempDir,
}

/// The settings of a [`MySql`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct MySqlOptions {
    settings: Vec<String>,
    uses_tls: bool,
}

impl MySqlOptions {
    /// A server with a small cache and without TLS, whose data is in memory if possible.
    pub fn new() -> Self {
        Self::default()
    }

    /// Passes `--name=value` to the server.
    pub fn set(mut self, name: &str, value: &str) -> Self {
        self.settings.push(format!("--{name}={value}"));
        self
    }

    /// Accepts only TLS, with a self-signed [certificate](MySql::certificate).
    pub const fn tls(mut self) -> Self {
        self.uses_tls = true;
        self
    }

    /// Starts the server, and waits until it accepts connections.
    pub fn start(self) -> Result<MySql, ServerError> {
        let program = Program::installed()?;
        let dir = TempDir::new()?;
        let folder = dir.path();
        template::copy(&program.template, &folder.join("data"), |_| Ok(()))?;
        let init_file = folder.join("init.sql");
        fs::write(&init_file, "CREATE DATABASE IF NOT EXISTS shop;\n")?;
        let certificate = self.uses_tls.then(|| Certificate::create(folder));
        let certificate = certificate.transpose()?;
        let port = port::free().ok_or_else(port::none_free)?;

        let mut arguments = vec![
            "--bind-address=127.0.0.1".to_owned(),
            format!("--port={}", port.number),
            format!("--socket={}", folder.join(SOCKET).display()),
            format!("--init-file={}", init_file.display()),
        ];
        match &certificate {
            Some(Certificate { certificate, key }) => arguments.extend([
                format!("--ssl-cert={}", certificate.display()),
                format!("--ssl-key={}", key.display()),
                "--require-secure-transport=ON".to_owned(),
            ]),
            None if program.is_mariadb() => arguments.push("--skip-ssl".to_owned()),
            None => arguments.push("--tls-version=".to_owned()),
        }
        arguments.extend(self.settings);

        let mut server = MySql {
            process: program.command(folder)?.args(&arguments).spawn()?,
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

/// Addresses and statements.
impl MySql {
    /// Starts a server with the [default settings](MySqlOptions::new).
    pub fn start() -> Result<Self, ServerError> {
        MySqlOptions::new().start()
    }

    /// Whether this is MariaDB, and not MySQL itself.
    #[must_use]
    pub fn is_mariadb(&self) -> bool {
        self.program.is_mariadb()
    }

    /// The URL for the administrator. It has no parameters.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// The URL for a user.
    #[must_use]
    pub fn url_for(&self, user: &str, password: &str) -> String {
        url(&format!("{user}:{password}"), self.port())
    }

    /// The port on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// The path of the certificate of a server with [TLS](MySqlOptions::tls), in PEM.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        let created = self.certificate.as_ref()?;
        Some(&created.certificate)
    }

    /// Everything that the server has logged, also before a restart.
    #[must_use]
    pub fn log(&self) -> String {
        programs::log(self.dir.path())
    }

    /// Starts a proxy in front of this server.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(ADMIN, port))
    }

    /// Runs statements as the administrator, on a new connection to `shop`. Returns a line for each
    /// row, with `|` between the columns. NULL is empty.
    pub fn sql(&self, sql: &str) -> Result<String, ServerError> {
        run(&self.dir.path().join(SOCKET), sql)
    }

    /// The ids of the client connections, excluding those of [`sql`](Self::sql).
    pub fn connections(&self) -> Result<Vec<String>, ServerError> {
        let ids =
            self.sql("SELECT id FROM information_schema.processlist WHERE host LIKE '%:%'")?;
        Ok(ids.lines().map(str::to_owned).collect())
    }
}

/// Failures.
impl MySql {
    /// Suspends the server (SIGSTOP). Its connections stay open, but it does not answer.
    pub fn stop(&mut self) {
        if programs::is_running(&mut self.process) {
            programs::suspend(&self.process);
        }
    }

    /// Continues a suspended server (SIGCONT).
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
    }

    /// Kills the server as in a crash (SIGKILL), and waits until it has ended.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Kills the server if it is running, and starts it on the same port with its data.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        let mut command = self.program.command(self.dir.path())?;
        self.process = command.args(&self.arguments).spawn()?;
        self.wait_until_ready()
    }

    fn wait_until_ready(&mut self) -> Result<(), ServerError> {
        let folder = self.dir.path();
        let is_ready = || run(&folder.join(SOCKET), "SELECT 1").is_ok();
        programs::wait_until_ready(&mut self.process, self.port.number, folder, is_ready)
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

/// `login` is a user, or a user and a password with a colon.
fn url(login: &str, port: u16) -> String {
    format!("mysql://{login}@127.0.0.1:{port}/shop")
}

/// Uses a thread of its own, because the caller may be on a runtime.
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
        rows.iter().map(line).collect::<sqlx::Result<Vec<_>>>()
    };
    let block = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        match runtime.block_on(async { timeout(TIMEOUT, fetch()).await }) {
            Ok(Ok(lines)) => Ok(lines.join("\n")),
            Ok(Err(error)) => Err(ServerError::Sql(error.to_string())),
            Err(_) => Err(ServerError::Late("a statement")),
        }
    };
    let joined = thread::scope(|scope| scope.spawn(block).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The result of a statement that was not prepared has only text.
fn line(row: &MySqlRow) -> sqlx::Result<String> {
    let column = |index| {
        let bytes: Option<&[u8]> = row.try_get_unchecked(index)?;
        Ok(String::from_utf8_lossy(bytes.unwrap_or_default()))
    };
    let columns: sqlx::Result<Vec<_>> = (0..row.len()).map(column).collect();
    Ok(columns?.join("|"))
}

const ADMIN: &str = "root";
const SOCKET: &str = "socket";
