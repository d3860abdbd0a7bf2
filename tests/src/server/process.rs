//! Starts, suspends, kills and restarts a Redis server process.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use redis::{ConnectionAddr, FromRedisValue, IntoConnectionInfo, RedisConnectionInfo};
use rustix::process::{Pid, Signal, kill_process};

use super::{
    Options, ServerError,
    certificate::Certificate,
    port::{self, Port},
    programs,
    temp_dir::TempDir,
};

/// A Redis server process. It's killed on drop, even during a panic.
#[derive(Debug)]
pub struct Server {
    options: Options,
    port: u16,
    dir: Arc<TempDir>,
    certificate: Option<Certificate>,
    child: Child,
    /// The server's port reservations, including the cluster bus port.
    pub(super) reserved: Vec<Port>,
}

impl Server {
    /// Starts a server with no password or persistence, and waits until it responds.
    pub fn start() -> Result<Self, ServerError> {
        Self::with(Options::new())
    }

    pub(super) fn with(options: Options) -> Result<Self, ServerError> {
        let dir = TempDir::new().map_err(|error| ServerError::NotStarted(Arc::new(error)))?;
        let dir = Arc::new(dir);
        let certificate = options
            .tls
            .then(|| Certificate::create(dir.path()))
            .transpose()?;
        let mut last = None;
        // Another process may take the port before the server does.
        for _ in 0..MAX_PORT_ATTEMPTS {
            let Some(reserved) = port::free() else { break };
            let port = reserved.number;
            let child = spawn(&options, certificate.as_ref(), port, dir.path())?;
            let mut server = Self {
                options: options.clone(),
                port,
                dir: Arc::clone(&dir),
                certificate: certificate.clone(),
                child,
                reserved: vec![reserved],
            };
            match server.wait_until_ready(true) {
                Ok(()) => return Ok(server),
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or_else(port::none_free))
    }

    /// Suspends the server (SIGSTOP), leaving its connections open but unresponsive.
    pub fn suspend(&self) {
        programs::suspend(&self.child);
    }

    /// Resumes a suspended server (SIGCONT), which then executes any requests that arrived in the
    /// meantime.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills the server (SIGKILL) to simulate a power failure, and waits for it to exit.
    pub fn kill(&mut self) {
        self.end();
    }

    /// Restarts the server on the same port. It loses its data unless it's
    /// [persistent](Options::persistent).
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.respawn()?;
        self.wait_until_ready(true)
    }

    /// Like [`restart`](Self::restart), but doesn't wait for the server to finish loading its data.
    pub fn restart_loading(&mut self) -> Result<(), ServerError> {
        self.respawn()?;
        self.wait_until_ready(false)
    }

    /// Sends a command on a new connection.
    pub fn cmd<T: FromRedisValue>(&self, words: &[&str]) -> Result<T, ServerError> {
        let mut command = redis::Cmd::new();
        for word in words {
            command.arg(word);
        }
        self.connection()
            .and_then(|mut connection| command.query(&mut connection))
            .map_err(|source| ServerError::Command {
                port: self.port,
                source,
            })
    }

    /// Returns the loopback port that the server listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the process ID, which changes on restart.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the URL that clients connect to, including any password. With [`Options::tls`], the
    /// scheme is `rediss://`.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// Returns a URL that authenticates as the given [user](Options::user), or `None` if there's no
    /// such user.
    #[must_use]
    pub fn url_for(&self, name: &str) -> Option<String> {
        let user = self.options.users.iter().find(|user| user.name == name)?;
        let credentials = format!(
            "{}:{}@",
            url_encoded(&user.name),
            url_encoded(&user.password)
        );
        Some(self.address(&credentials, self.port))
    }

    /// Like [`url`](Self::url), but with a proxy's port.
    pub(super) fn url_at(&self, port: u16) -> String {
        match &self.options.password {
            Some(password) => self.address(&format!(":{}@", url_encoded(password)), port),
            None => self.address("", port),
        }
    }

    fn address(&self, credentials: &str, port: u16) -> String {
        let scheme = if self.options.tls { "rediss" } else { "redis" };
        format!("{scheme}://{credentials}127.0.0.1:{port}/0")
    }

    /// Returns the path to the PEM certificate, if [`Options::tls`] is set. The certificate is
    /// valid for `localhost` and `127.0.0.1`.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        self.certificate
            .as_ref()
            .map(|created| &*created.certificate)
    }

    /// Returns the server's working directory, which is deleted on drop.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the Unix socket path, if [`Options::unix_socket`] is set.
    #[must_use]
    pub fn unix_socket(&self) -> Option<PathBuf> {
        self.options.unix_socket.then(|| socket(self.dir.path()))
    }

    pub(super) const fn options(&self) -> &Options {
        &self.options
    }

    pub(super) const fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    pub(super) fn connection(&self) -> redis::RedisResult<redis::Connection> {
        let mut settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        if let Some(password) = &self.options.password {
            settings = settings.set_password(password);
        }
        let address = if self.options.tls {
            // Use the Unix socket so that the harness doesn't depend on a TLS library.
            ConnectionAddr::Unix(socket(self.dir.path()))
        } else {
            ConnectionAddr::Tcp("127.0.0.1".into(), self.port)
        };
        let info = address.into_connection_info()?.set_redis_settings(settings);
        let mut connection = redis::Client::open(info)?.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        // Name the connection so that it is never counted as a client, even if the server is slow
        // to notice that it closed. A server that is busy with a script rejects this command, but
        // still accepts `SCRIPT KILL`.
        match redis::cmd("CLIENT")
            .arg("SETNAME")
            .arg(CONNECTION_NAME)
            .exec(&mut connection)
        {
            Err(error) if error.code().is_none() => Err(error),
            _ => Ok(connection),
        }
    }

    /// Waits for a response from this process, as opposed to another one on the same port. If
    /// `loaded` is set, also waits until it has loaded its data.
    fn wait_until_ready(&mut self, loaded: bool) -> Result<(), ServerError> {
        let process = format!("process_id:{}", self.child.id());
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            let info = self.cmd::<String>(&["INFO"]).unwrap_or_default();
            let contains = |expected: &str| info.lines().any(|line| line.trim_end() == expected);
            // Sentinels do not report the `loading` field, so its absence counts as loaded.
            if contains(&process) && !(loaded && contains("loading:1")) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Err(ServerError::NotReady {
            port: self.port,
            log: self.log(),
        })
    }

    fn respawn(&mut self) -> Result<(), ServerError> {
        self.end();
        let certificate = self.certificate.as_ref();
        self.child = spawn(&self.options, certificate, self.port, self.dir.path())?;
        Ok(())
    }

    fn log(&self) -> String {
        let log = fs::read_to_string(self.dir.path().join(LOG)).unwrap_or_default();
        let lines: Vec<_> = log.lines().rev().take(5).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }

    fn signal(&self, signal: Signal) {
        // The child hasn't been reaped, so its PID can't have been reused. An error means that it
        // has already exited.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    fn end(&mut self) {
        // Once the process has been reaped, its PID may be reused.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.end();
    }
}

fn spawn(
    options: &Options,
    certificate: Option<&Certificate>,
    port: u16,
    dir: &Path,
) -> Result<Child, ServerError> {
    let failed = |error| ServerError::NotStarted(Arc::new(error));
    // Messages that the server prints before it opens its log go to the same file.
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join(LOG));
    let log = log.map_err(failed)?;
    let mut command = Command::new(&options.binary);
    command
        .args(&options.config_file)
        .args(["--bind", "127.0.0.1", "--save", "", "--daemonize", "no"])
        .arg("--port")
        .arg(if certificate.is_some() { 0 } else { port }.to_string())
        .arg("--dir")
        .arg(dir)
        .args(["--logfile", LOG])
        .args([
            "--appendonly",
            if options.persistent { "yes" } else { "no" },
        ])
        .args(["--appendfsync", "always"]);
    if let Some(password) = &options.password {
        command.arg("--requirepass").arg(password);
    }
    for user in &options.users {
        command.args(["--user", &user.name, "on", &format!(">{}", user.password)]);
        command.args(&user.rules);
    }
    if let Some(created) = certificate {
        command
            .arg("--tls-port")
            .arg(port.to_string())
            .args(["--tls-auth-clients", "no"]);
        command.arg("--tls-cert-file").arg(&created.certificate);
        command.arg("--tls-key-file").arg(&created.key);
        command.arg("--tls-ca-cert-file").arg(&created.certificate);
    }
    if options.unix_socket || certificate.is_some() {
        command.arg("--unixsocket").arg(socket(dir));
    }
    command
        .args(&options.args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ServerError::NotInstalled {
                binary: options.binary.clone(),
            },
            _ => failed(error),
        })
}

fn socket(dir: &Path) -> PathBuf {
    dir.join("redis.sock")
}

/// Percent-encodes a username or password.
fn url_encoded(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                encoded.push(char::from(byte));
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

/// The client name that identifies the harness's own connections.
pub(super) const CONNECTION_NAME: &str = "redlocks-testkit";
const LOG: &str = "server.log";
const MAX_PORT_ATTEMPTS: u32 = 5;
/// Long enough for a server to start or respond, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
