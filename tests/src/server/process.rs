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

/// A server process. It ends when this is dropped, even by a panic.
#[derive(Debug)]
pub struct Server {
    options: Options,
    port: u16,
    dir: Arc<TempDir>,
    certificate: Option<Certificate>,
    child: Child,
    /// All ports of the server, including that of the cluster bus.
    pub(super) reserved: Vec<Port>,
}

impl Server {
    /// Starts a server without password and persistence, and waits until it answers.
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
        for _ in 0..PORTS_TO_TRY {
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

    /// Suspends the process (SIGSTOP). Its connections stay open, but it does not answer.
    pub fn stop(&self) {
        programs::suspend(&self.child);
    }

    /// Continues a suspended process (SIGCONT). It executes the requests that have arrived
    /// meanwhile.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills the process (SIGKILL), as if the machine lost power, and waits until it has ended.
    pub fn kill(&mut self) {
        self.end();
    }

    /// Restarts the process on the same port, without its data unless it is
    /// [persistent](Options::persistent).
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.respawn()?;
        self.wait_until_ready(true)
    }

    /// As [`restart`](Self::restart), but returns while the server is still loading its data.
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

    /// The port on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The process id. A restart changes it.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The URL for clients, with the password if there is one. With [`Options::tls`], it begins
    /// with `rediss://`.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// The URL for clients with this [user](Options::user). `None` if there is no such user.
    #[must_use]
    pub fn url_for(&self, name: &str) -> Option<String> {
        let user = self.options.users.iter().find(|user| user.name == name)?;
        let login = format!(
            "{}:{}@",
            url_encoded(&user.name),
            url_encoded(&user.password)
        );
        Some(self.address(&login, self.port))
    }

    /// As [`url`](Self::url), with the port of a proxy.
    pub(super) fn url_at(&self, port: u16) -> String {
        match &self.options.password {
            Some(password) => self.address(&format!(":{}@", url_encoded(password)), port),
            None => self.address("", port),
        }
    }

    fn address(&self, login: &str, port: u16) -> String {
        let scheme = if self.options.tls { "rediss" } else { "redis" };
        format!("{scheme}://{login}127.0.0.1:{port}/0")
    }

    /// The path of the certificate of a server with [`Options::tls`], in PEM. It is valid for
    /// `localhost` and `127.0.0.1`.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        self.certificate
            .as_ref()
            .map(|created| &*created.certificate)
    }

    /// The working directory of this server. It is deleted when the server is dropped.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The path of the Unix socket of a server with [`Options::unix_socket`].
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
            // Use the Unix socket, so that users of this crate need not compile a TLS library.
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

    /// Waits until this process answers, as opposed to another process on the same port. If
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
        // The child has not been reaped, so its id cannot have been reused. An error means that it
        // has already exited.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    fn end(&mut self) {
        // After the process was reaped, its id may belong to another one.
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

/// Encodes a user name or a password for a URL.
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

/// The client name of this crate's own connections.
pub(super) const CONNECTION_NAME: &str = "redlocks-testkit";
const LOG: &str = "server.log";
const PORTS_TO_TRY: u32 = 5;
/// Longer than a server needs to start or to answer, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
