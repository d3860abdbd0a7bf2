//! Starts, configures and controls a PostgreSQL server.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::Instant,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{ADMIN, APPLICATION, programs, template, url};
use crate::server::{
    Proxy, ServerError,
    certificate::Certificate,
    port::{self, Port},
    programs::{self as shared, POLL_INTERVAL, TIMEOUT},
    temp_dir::TempDir,
};

/// A running PostgreSQL server. Dropping it kills the server and deletes its data, even during a
/// panic.
///
/// Every role except `postgres` and its members needs a password.
#[derive(Debug)]
pub struct Postgres {
    process: Child,
    port: Port,
    certificate: Option<Certificate>,
    dir: TempDir,
}

/// Options for starting a [`Postgres`] server.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct PostgresOptions {
    settings: String,
    uses_tls: bool,
}

impl PostgresOptions {
    /// Returns the defaults: a small cache, and data in a temporary directory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a line to `postgresql.conf`.
    pub fn set(mut self, name: &str, value: &str) -> Self {
        self.settings += &format!("{name} = '{value}'\n");
        self
    }

    /// Requires TLS, using a self-signed [certificate](Postgres::certificate).
    pub const fn tls(mut self) -> Self {
        self.uses_tls = true;
        self
    }

    /// Starts the server and waits until it accepts connections.
    pub fn start(self) -> Result<Postgres, ServerError> {
        let dir = TempDir::new()?;
        programs::chown_to_server(dir.path())?;
        let data = dir.path().join(DATA);
        template::copy_to(&data)?;
        let certificate = self.uses_tls.then(|| Certificate::create(&data));
        let certificate = certificate.transpose()?;
        let port = port::free().ok_or_else(port::none_free)?;

        let mut settings = format!(
            "{SETTINGS}port = {}\nunix_socket_directories = '{}'\n{}",
            port.number,
            dir.path().display(),
            self.settings
        );
        if let Some(Certificate { certificate, key }) = &certificate {
            programs::chown_to_server(certificate)?;
            programs::chown_to_server(key)?;
            settings += &format!(
                "ssl = on\nssl_cert_file = '{}'\nssl_key_file = '{}'\n",
                certificate.display(),
                key.display()
            );
        }
        fs::write(data.join("postgresql.conf"), settings)?;
        let host = if self.uses_tls { "hostssl" } else { "host" };
        let access = format!(
            "local all all trust\nlocal replication all trust\n\
             {host} all +{ADMIN} all trust\n{host} all {APPLICATION} all password\n\
             {host} all all all scram-sha-256\n"
        );
        fs::write(data.join("pg_hba.conf"), access)?;

        let mut server = Postgres {
            process: spawn(dir.path())?,
            port,
            certificate,
            dir,
        };
        server.wait_until_ready()?;
        Ok(server)
    }
}

/// Setup, addresses and queries.
impl Postgres {
    /// Starts a server with the [default settings](PostgresOptions::new).
    pub fn start() -> Result<Self, ServerError> {
        PostgresOptions::new().start()
    }

    /// Starts a standby that streams from this server.
    pub fn start_standby(&self) -> Result<Self, ServerError> {
        let dir = TempDir::new()?;
        programs::chown_to_server(dir.path())?;
        let status = programs::command(&programs::postgres("pg_basebackup")?, dir.path())?
            .args([
                "--pgdata",
                DATA,
                "--write-recovery-conf",
                "--checkpoint=fast",
            ])
            .args(["--no-sync", "--username", ADMIN])
            .args(["--port", &self.port().to_string(), "--host"])
            .arg(self.dir())
            .status()?;
        if !status.success() {
            return Err(io::Error::other(shared::log(dir.path())).into());
        }
        let port = port::free().ok_or_else(port::none_free)?;
        let file = dir.path().join(DATA).join("postgresql.conf");
        let settings = format!(
            "{}port = {}\nunix_socket_directories = '{}'\n",
            fs::read_to_string(&file)?,
            port.number,
            dir.path().display()
        );
        fs::write(file, settings)?;
        let mut standby = Self {
            process: spawn(dir.path())?,
            port,
            certificate: self.certificate.clone(),
            dir,
        };
        standby.wait_until_ready()?;
        Ok(standby)
    }

    /// Builds a `psql` command that has an empty environment, prints only rows and never prompts.
    pub fn psql() -> Result<Command, ServerError> {
        let mut command = Command::new(programs::postgres("psql")?);
        command.env_clear();
        command.args([
            "--no-psqlrc",
            "--no-password",
            "--no-align",
            "--tuples-only",
        ]);
        Ok(command)
    }

    /// Builds a command that runs a tool such as `pg_dump` against [`url`](Self::url).
    pub fn program(&self, name: &str) -> Result<Command, ServerError> {
        let mut command = Command::new(programs::postgres(name)?);
        command.env_clear().args(["--dbname", &self.url()]);
        Ok(command)
    }

    /// Returns the administrator's URL, without a query string.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// Returns a URL that authenticates as `role`.
    #[must_use]
    pub fn url_for(&self, role: &str, password: &str) -> String {
        url(&format!("{role}:{password}"), self.port())
    }

    /// Returns the loopback port that the server listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Returns the path to the PEM certificate, if [TLS](PostgresOptions::tls) is enabled.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        let created = self.certificate.as_ref()?;
        Some(&created.certificate)
    }

    /// Returns the directory containing the data, the log and the Unix socket.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the server's full log, including output from before any restarts.
    #[must_use]
    pub fn log(&self) -> String {
        shared::log(self.dir())
    }

    /// Starts a proxy in front of this server.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(ADMIN, port))
    }

    /// Runs `sql` as the administrator, in one transaction on a new connection. Returns one line
    /// per row, with columns separated by `|`.
    pub fn sql(&self, sql: &str) -> Result<String, ServerError> {
        programs::psql(self.dir(), self.port(), "postgres", sql)
    }

    /// Returns the number of client connections, excluding any opened by [`sql`](Self::sql).
    pub fn connections(&self) -> Result<usize, ServerError> {
        let rows = self.sql("SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT NULL")?;
        Ok(rows.lines().count())
    }
}

/// Fault injection and reconfiguration.
impl Postgres {
    /// Suspends every server process (SIGSTOP), leaving connections open but unresponsive.
    pub fn suspend(&mut self) {
        // Suspend the postmaster first, so that it can't fork or reap children while we signal
        // them.
        self.signal(Signal::STOP);
        self.signal_children(Signal::STOP);
    }

    /// Resumes a suspended server (SIGCONT).
    pub fn resume(&mut self) {
        self.signal_children(Signal::CONT);
        self.signal(Signal::CONT);
    }

    /// Kills the server (SIGKILL) to simulate a crash, and waits for it to exit.
    pub fn kill(&mut self) {
        self.signal(Signal::STOP);
        self.signal_children(Signal::KILL);
        // The postmaster holds no data, and SIGQUIT lets it reap its children and free shared
        // memory.
        self.signal(Signal::QUIT);
        self.signal(Signal::CONT);
        // The postmaster may still accept a connection, and would then hang waiting for the
        // client's first message.
        while shared::is_running(&mut self.process) {
            thread::sleep(POLL_INTERVAL);
            self.signal_children(Signal::KILL);
        }
    }

    /// Kills the server if it's running, then restarts it with the same port and data.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        self.process = spawn(self.dir())?;
        self.wait_until_ready()
    }

    /// Restarts the server as a standby without a primary. It keeps its data, and rejects writes
    /// until it is [promoted](Self::promote).
    pub fn make_standby(&mut self) -> Result<(), ServerError> {
        // Shut down cleanly. After a crash, a standby won't accept connections without its primary.
        self.signal(Signal::INT);
        self.process.wait()?;
        let marker = self.data().join("standby.signal");
        fs::write(&marker, "")?;
        programs::chown_to_server(&marker)?;
        self.restart()
    }

    /// Promotes a standby to primary and waits until it accepts writes.
    pub fn promote(&self) -> Result<(), ServerError> {
        self.sql("SELECT pg_promote()").map(drop)
    }

    /// Changes a setting for both new and existing connections. `value` must be spelled the way
    /// `SHOW` prints it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`sql`](Self::sql), or [`ServerError::TimedOut`] after a minute.
    pub fn set(&self, name: &str, value: &str) -> Result<(), ServerError> {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        self.sql("SELECT pg_reload_conf()")?;
        let deadline = Instant::now() + TIMEOUT;
        while self.sql(&format!("SHOW {name}"))? != value {
            if Instant::now() > deadline {
                return Err(ServerError::TimedOut("a new setting"));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn data(&self) -> PathBuf {
        self.dir().join(DATA)
    }

    fn wait_until_ready(&mut self) -> Result<(), ServerError> {
        let file = self.data().join("postmaster.pid");
        // The file's last line holds the server's status. The file is deleted on exit.
        let is_ready = || {
            let lines = fs::read_to_string(&file).unwrap_or_default();
            lines.trim_end().ends_with("ready")
        };
        let port = self.port.number;
        let dir = self.dir.path();
        shared::wait_until_ready(&mut self.process, port, dir, is_ready)
    }

    fn signal(&mut self, signal: Signal) {
        if shared::is_running(&mut self.process) {
            let _ = kill_process(Pid::from_child(&self.process), signal);
        }
    }

    /// Signals the children individually, since each has its own process group.
    fn signal_children(&mut self, signal: Signal) {
        if !shared::is_running(&mut self.process) {
            return;
        }
        let parent = format!("\nPPid:\t{}\n", self.process.id());
        let child = |entry: fs::DirEntry| {
            let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let status = fs::read_to_string(entry.path().join("status")).ok()?;
            status.contains(&parent).then_some(id)
        };
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        for id in processes.filter_map(child) {
            let _ = kill_process(id, signal);
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Spawns `postgres` directly. `pg_ctl` would detach the server, leaving it running after Ctrl-C.
fn spawn(dir: &Path) -> Result<Child, ServerError> {
    let mut command = programs::command(&programs::postgres("postgres")?, dir)?;
    Ok(command.args(["-D", DATA]).spawn()?)
}

const DATA: &str = "data";

/// `mmap` puts shared memory in the data directory, so the two are cleaned up together.
const SETTINGS: &str = "\
listen_addresses = '127.0.0.1'
shared_buffers = 4MB
dynamic_shared_memory_type = mmap
restart_after_crash = off
";
