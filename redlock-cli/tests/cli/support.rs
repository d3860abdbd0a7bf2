//! Helpers for running the `redlock` binary against real Redis servers and inspecting the results.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use redlocks_tests::{
    server::{Server, Servers},
    timeouts::block_until,
};

/// A generous timeout, so that tests pass on a loaded machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A node timeout that is long enough for a loaded machine. It must be shorter than the TTL, which
/// defaults to 10 s in `doctor`.
pub(crate) const NODE_TIMEOUT_ARG: &str = "--node-timeout=9s";

/// Runs `redlock` commands against a set of Redis servers.
pub(crate) struct TestCli {
    pub(crate) servers: Servers,
}

/// A finished command's exit code and output.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl TestCli {
    pub(crate) fn start() -> Self {
        Self {
            servers: Servers::start(3).unwrap(),
        }
    }

    /// Builds a command that uses these servers and [`NODE_TIMEOUT_ARG`]. Pass `--node-timeout` in
    /// `args` to override the timeout.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.with_default_timeout(&[&[NODE_TIMEOUT_ARG], args].concat())
    }

    /// Builds a command that uses the default node timeout, for tests whose TTL is too short for
    /// [`NODE_TIMEOUT_ARG`].
    pub(crate) fn with_default_timeout(&self, args: &[&str]) -> Command {
        let mut command = isolated(args);
        command.env("REDLOCK_NODES", self.servers.urls().join(" "));
        command
    }

    /// Runs a command to completion.
    pub(crate) fn run(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::new(self.command(args).output().unwrap())
    }

    /// Acquires a lock and returns its token.
    pub(crate) fn lock(&self, name: &str, ttl: &str) -> String {
        let output = self.run(&["lock", name, ttl, "--wait", "30s"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stdout.trim_end().to_owned()
    }

    /// Returns the key's value on each server.
    pub(crate) fn holders(&self, name: &str) -> Vec<Option<String>> {
        self.servers
            .iter()
            .map(|server| server.cmd(&["GET", name]).unwrap())
            .collect()
    }

    /// Stores the token on any server that `lock` didn't reach before it exited.
    pub(crate) fn store_everywhere(&self, name: &str, token: &str) {
        self.assert_holder(name, Some(token));
        for server in self.servers.iter() {
            server
                .cmd::<()>(&["SET", name, token, "NX", "PX", "60000"])
                .unwrap();
        }
    }

    /// Asserts that a majority of the servers store `expected`, where `None` means no key. One
    /// server may have missed the last request, because `redlock` only waits 200 ms for it.
    #[track_caller]
    pub(crate) fn assert_holder(&self, name: &str, expected: Option<&str>) {
        let holders = self.holders(name);
        let lagging: Vec<_> = holders
            .iter()
            .filter(|holder| holder.as_deref() != expected)
            .collect();
        assert!(lagging.len() <= 1, "expected {expected:?}, got {holders:?}");
        assert!(
            expected.is_none() || lagging.iter().all(|holder| holder.is_none()),
            "{holders:?}"
        );
    }

    /// Returns the key's remaining TTL on each server that has the key.
    pub(crate) fn remaining_ttls(&self, name: &str) -> Vec<Duration> {
        let remaining = |server: &Server| -> Option<u64> {
            let millis: i64 = server.cmd(&["PTTL", name]).unwrap();
            millis.try_into().ok()
        };
        self.servers
            .iter()
            .filter_map(remaining)
            .map(Duration::from_millis)
            .collect()
    }

    /// Waits until a held lock is on every server. One that has just started can miss the grant,
    /// and only gets the key with a later renewal.
    pub(crate) fn wait_for_every_key(&self, name: &str) {
        block_until("all servers have the key", || {
            self.holders(name).iter().all(Option::is_some)
        });
    }

    /// Waits until a held lock has been renewed on every server.
    pub(crate) fn wait_for_renewal(&self, name: &str, ttl: Duration) {
        // Without renewal, the keys would have expired by this time. The margin covers the servers'
        // rounding to milliseconds.
        let original_expiry = Instant::now() + ttl + Duration::from_millis(10);
        block_until("the lock is renewed", || {
            let now = Instant::now();
            let ttls = self.remaining_ttls(name);
            assert!(!ttls.is_empty(), "no renewal within the TTL");
            ttls.len() == self.servers.len() && ttls.iter().all(|ttl| now + *ttl > original_expiry)
        });
    }

    /// Compiles C code into a shared library for `LD_PRELOAD` and returns its path.
    #[cfg(target_os = "linux")]
    pub(crate) fn compile_library(&self, code: &str) -> std::path::PathBuf {
        let source = self.servers[0].dir().join("preload.c");
        let library = source.with_extension("so");
        std::fs::write(&source, code).unwrap();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-fno-builtin", "-o"])
            .args([&library, &source]);
        assert!(compiler.status().unwrap().success());
        library
    }

    /// Pauses writes on every server, which blocks renewals.
    pub(crate) fn pause_writes(&self) {
        for server in self.servers.iter() {
            server
                .cmd::<()>(&["CLIENT", "PAUSE", "60000", "WRITE"])
                .unwrap();
        }
    }

    pub(crate) fn suspend_servers(&self) {
        self.servers.iter().for_each(Server::suspend);
    }

    pub(crate) fn resume_servers(&self) {
        self.servers.iter().for_each(Server::resume);
    }
}

impl CommandOutput {
    pub(crate) fn new(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        Self {
            code: exit_code(output.status),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }

    /// Parses stdout as a JSON object and returns the given field.
    pub(crate) fn json(&self, key: &str) -> serde_json::Value {
        let object: serde_json::Value =
            serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"));
        object[key].clone()
    }
}

/// Builds a command that uses [`NODE_TIMEOUT_ARG`] but has no nodes configured. Pass
/// `--node-timeout` in `args` to override the timeout.
pub(crate) fn redlock(args: &[&str]) -> Command {
    isolated(&[&[NODE_TIMEOUT_ARG], args].concat())
}

/// Builds a command that is isolated from the test runner's environment.
pub(crate) fn isolated(args: &[&str]) -> Command {
    // Isolate the command from how the tests were started: in a terminal, under `nohup` (which
    // ignores SIGHUP), or as a background job (which ignores SIGINT).
    let mut command = Command::new("setsid");
    command
        .args(["env", "--default-signal", env!("CARGO_BIN_EXE_redlock")])
        .args(args);
    for variable in ["REDLOCK_NODES", "REDLOCK_KEY_PREFIX", "REDLOCK_OWNER"] {
        command.env_remove(variable);
    }
    command.stdin(Stdio::null());
    command
}

/// A running command that is terminated on drop.
#[derive(Debug)]
pub(crate) struct RunningCommand {
    process: Child,
    lines: Receiver<String>,
}

impl RunningCommand {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self::with_stderr(command, Stdio::piped())
    }

    pub(crate) fn with_stderr(command: &mut Command, stderr: impl Into<Stdio>) -> Self {
        let mut process = command
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .unwrap();
        let stdout = process.stdout.take().unwrap();
        Self::new(process, stdout)
    }

    /// Starts a command whose standard error is also read by [`Self::next_line`].
    #[cfg(target_os = "linux")]
    pub(crate) fn with_merged_output(mut command: Command) -> Self {
        let (reader, writer) = std::io::pipe().unwrap();
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        Self::new(command.spawn().unwrap(), reader)
    }

    fn new(process: Child, stdout: impl Read + Send + 'static) -> Self {
        let stdout = BufReader::new(stdout);
        let (sender, lines) = channel();
        // Pass the lines through a channel, because a read from a pipe cannot time out.
        thread::spawn(move || {
            stdout
                .lines()
                .try_for_each(|line| sender.send(line.unwrap()))
        });
        Self { process, lines }
    }

    /// Waits for the next line on standard output.
    pub(crate) fn next_line(&mut self) -> String {
        match self.lines.recv_timeout(TEST_TIMEOUT) {
            Ok(line) => line.trim().to_owned(),
            Err(RecvTimeoutError::Timeout) => {
                self.terminate();
                panic!(
                    "no line was printed within {TEST_TIMEOUT:?}: {}",
                    self.read_stderr()
                )
            }
            Err(RecvTimeoutError::Disconnected) => {
                let (code, stderr) = self.wait();
                panic!("exited without printing a line: {code:?} {stderr}")
            }
        }
    }

    #[cfg(unix)]
    pub(crate) fn id(&self) -> rustix::process::Pid {
        rustix::process::Pid::from_child(&self.process)
    }

    #[cfg(unix)]
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(self.id(), signal).unwrap();
    }

    /// Waits for the process to exit, and returns its exit code and standard error. Fails the test
    /// if the process does not exit by itself within [`TEST_TIMEOUT`].
    #[track_caller]
    pub(crate) fn wait(&mut self) -> (Option<i32>, String) {
        let start = Instant::now();
        loop {
            if let Some(status) = self.process.try_wait().unwrap() {
                return (exit_code(status), self.read_stderr());
            }
            if start.elapsed() > TEST_TIMEOUT {
                self.terminate();
                panic!(
                    "still running after {TEST_TIMEOUT:?}: {}",
                    self.read_stderr()
                );
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn read_stderr(&mut self) -> String {
        let mut stderr = String::new();
        if let Some(pipe) = &mut self.process.stderr {
            pipe.read_to_string(&mut stderr).unwrap();
        }
        stderr
    }

    /// Terminates the process, trying SIGTERM first so that it can stop its children.
    #[cfg(unix)]
    fn terminate(&mut self) {
        let start = Instant::now();
        while self.process.try_wait().unwrap().is_none() && start.elapsed() < TEST_TIMEOUT / 4 {
            self.signal(rustix::process::Signal::TERM);
            thread::sleep(Duration::from_millis(50));
        }
        self.process.kill().unwrap();
    }

    #[cfg(not(unix))]
    fn terminate(&mut self) {
        self.process.kill().unwrap();
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if self.process.try_wait().unwrap().is_none() {
            self.terminate();
        }
        self.process.wait().unwrap();
    }
}

/// Returns the exit code. As in a shell, termination by signal `n` is reported as `128 + n`.
fn exit_code(status: ExitStatus) -> Option<i32> {
    #[cfg(unix)]
    if let Some(signal) = std::os::unix::process::ExitStatusExt::signal(&status) {
        return Some(128 + signal);
    }
    status.code()
}
