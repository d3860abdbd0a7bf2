//! A PostgreSQL server and its settings.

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
    programs::{self as shared, PAUSE, TIMEOUT},
    temp_dir::TempDir,
};

/// A server. It ends when this is dropped, even by a panic, and its data is deleted.
///
/// The role `postgres` needs no password. All other roles need one.
#[derive(Debug)]
pub struct Postgres {
    process: Child,
    port: Port,
    certificate: Option<Certificate>,
    dir: TempDir,
}

/// The settings of a [`Postgres`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct PostgresOptions {
    settings: String,
    uses_tls: bool,
}

impl PostgresOptions {
    /// A server with a small cache, whose data is in memory if possible.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a line to `postgresql.conf`.
    pub fn set(mut self, name: &str, value: &str) -> Self {
        self.settings += &format!("{name} = '{value}'\n");
        self
    }

    /// Accepts only TLS, with a self-signed [certificate](Postgres::certificate).
    pub const fn tls(mut self) -> Self {
        self.uses_tls = true;
        self
    }

    /// Starts the server, and waits until it accepts connections.
    pub fn start(self) -> Result<Postgres, ServerError> {
        let dir = TempDir::new()?;
        programs::hand_over(dir.path())?;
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
            programs::hand_over(certificate)?;
            programs::hand_over(key)?;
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

/// Addresses and statements.
impl Postgres {
    /// Starts a server with the [default settings](PostgresOptions::new).
    pub fn start() -> Result<Self, ServerError> {
        PostgresOptions::new().start()
    }

    /// Starts a standby that streams from this server.
    pub fn start_standby(&self) -> Result<Self, ServerError> {
        let dir = TempDir::new()?;
        programs::hand_over(dir.path())?;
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

    /// Prepares `psql` without any environment variables. It prints only rows, and never prompts.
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

    /// Prepares a program such as `pg_dump`, for the database of [`url`](Self::url).
    pub fn program(&self, name: &str) -> Result<Command, ServerError> {
        let mut command = Command::new(programs::postgres(name)?);
        command.env_clear().args(["--dbname", &self.url()]);
        Ok(command)
    }

    /// The URL for the administrator. It has no parameters.
    #[must_use]
    pub fn url(&self) -> String {
        url(ADMIN, self.port())
    }

    /// The URL for a role.
    #[must_use]
    pub fn url_for(&self, role: &str, password: &str) -> String {
        url(&format!("{role}:{password}"), self.port())
    }

    /// The port on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// The path of the certificate of a server with [TLS](PostgresOptions::tls), in PEM.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        let created = self.certificate.as_ref()?;
        Some(&created.certificate)
    }

    /// The folder of the data, the log and the Unix socket.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Everything that the server has logged, also before a restart.
    #[must_use]
    pub fn log(&self) -> String {
        shared::log(self.dir())
    }

    /// Starts a proxy in front of this server.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(ADMIN, port))
    }

    /// Runs statements as the administrator, in one transaction on a new connection. Returns a line
    /// for each row, with `|` between the columns.
    pub fn sql(&self, sql: &str) -> Result<String, ServerError> {
        programs::psql(self.dir(), self.port(), "postgres", sql)
    }

    /// The number of client connections, excluding those of [`sql`](Self::sql).
    pub fn connections(&self) -> Result<usize, ServerError> {
        let rows = self.sql("SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT NULL")?;
        Ok(rows.lines().count())
    }
}

/// Failures and changes.
impl Postgres {
    /// Suspends all processes (SIGSTOP). Their connections stay open, but they do not answer.
    pub fn stop(&mut self) {
        // First, so that it neither starts nor reaps a process meanwhile.
        self.signal(Signal::STOP);
        self.signal_children(Signal::STOP);
    }

    /// Continues suspended processes (SIGCONT).
    pub fn resume(&mut self) {
        self.signal_children(Signal::CONT);
        self.signal(Signal::CONT);
    }

    /// Kills the server as in a crash (SIGKILL), and waits until it has ended.
    pub fn kill(&mut self) {
        self.signal(Signal::STOP);
        self.signal_children(Signal::KILL);
        // The main process stores no data. This signal lets it reap the others, and free the shared
        // memory.
        self.signal(Signal::QUIT);
        self.signal(Signal::CONT);
        // It may still accept a client, and would then wait for that client's first message.
        while shared::is_running(&mut self.process) {
            thread::sleep(PAUSE);
            self.signal_children(Signal::KILL);
        }
    }

    /// Kills the server if it is running, and starts it on the same port with its data.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        self.process = spawn(self.dir())?;
        self.wait_until_ready()
    }

    /// Restarts the server as a standby without a primary. It keeps its data, and rejects writes
    /// until it is [promoted](Self::promote).
    pub fn make_standby(&mut self) -> Result<(), ServerError> {
        // After a crash, a standby would need its primary before it accepts connections.
        self.signal(Signal::INT);
        self.process.wait()?;
        let marker = self.data().join("standby.signal");
        fs::write(&marker, "")?;
        programs::hand_over(&marker)?;
        self.restart()
    }

    /// Makes a standby a primary, and waits until it accepts writes.
    pub fn promote(&self) -> Result<(), ServerError> {
        self.sql("SELECT pg_promote()").map(drop)
    }

    /// Changes a setting, also for existing connections. Write the value as `SHOW` does.
    ///
    /// # Errors
    ///
    /// The same errors as [`sql`](Self::sql), or [`ServerError::Late`] after a minute.
    pub fn set(&self, name: &str, value: &str) -> Result<(), ServerError> {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        self.sql("SELECT pg_reload_conf()")?;
        let deadline = Instant::now() + TIMEOUT;
        while self.sql(&format!("SHOW {name}"))? != value {
            if Instant::now() > deadline {
                return Err(ServerError::Late("a new setting"));
            }
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn data(&self) -> PathBuf {
        self.dir().join(DATA)
    }

    fn wait_until_ready(&mut self) -> Result<(), ServerError> {
        let file = self.data().join("postmaster.pid");
        // The last line of this file is the state. The server deletes the file when it ends.
        let is_ready = || {
            let lines = fs::read_to_string(&file).unwrap_or_default();
            lines.trim_end().ends_with("ready")
        };
        let port = self.port.number;
        let folder = self.dir.path();
        shared::wait_until_ready(&mut self.process, port, folder, is_ready)
    }

    fn signal(&mut self, signal: Signal) {
        if shared::is_running(&mut self.process) {
            let _ = kill_process(Pid::from_child(&self.process), signal);
        }
    }

    /// Each child has its own process group, so each needs its own signal.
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

/// Does not use `pg_ctl`, because that detaches the server, which would then survive Ctrl-C.
fn spawn(folder: &Path) -> Result<Child, ServerError> {
    let mut command = programs::command(&programs::postgres("postgres")?, folder)?;
    Ok(command.args(["-D", DATA]).spawn()?)
}

const DATA: &str = "data";

/// With `mmap`, the shared memory is in the data folder, and is deleted with it.
const SETTINGS: &str = "\
listen_addresses = '127.0.0.1'
shared_buffers = 4MB
dynamic_shared_memory_type = mmap
restart_after_crash = off
";
