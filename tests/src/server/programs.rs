//! Helpers for locating server binaries and managing their processes.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::ServerError;

/// Searches the `PATH` and then `extra_dirs` for a binary. Symlinks are resolved because the `PATH`
/// may link to only some of an installation's binaries.
pub(crate) fn find(name: &str, extra_dirs: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut dirs = env::split_paths(&path).chain(extra_dirs);
    dirs.find_map(|dir| dir.join(name).canonicalize().ok())
}

/// Builds a command that runs in `dir` and appends its stderr to the [`log`] there.
pub(crate) fn logged_command(program: &Path, dir: &Path) -> io::Result<Command> {
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(dir.join(LOG))?;
    let mut command = Command::new(program);
    command.current_dir(dir).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log);
    Ok(command)
}

pub(crate) fn log(dir: &Path) -> String {
    let log = fs::read(dir.join(LOG)).unwrap_or_default();
    String::from_utf8_lossy(&log).into_owned()
}

/// Polls `is_ready` until the process accepts connections. If it exits or times out first, the
/// error includes the end of its log.
pub(crate) fn wait_until_ready(
    process: &mut Child,
    port: u16,
    dir: &Path,
    is_ready: impl Fn() -> bool,
) -> Result<(), ServerError> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline && is_running(process) {
        if is_ready() {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
    let log = log(dir);
    let lines: Vec<_> = log.lines().collect();
    let log = lines[lines.len().saturating_sub(5)..].join(" | ");
    Err(ServerError::NotReady { port, log })
}

/// Returns `true` if the process hasn't exited. Check this before sending a signal, since PIDs are
/// reused.
pub(crate) fn is_running(process: &mut Child) -> bool {
    matches!(process.try_wait(), Ok(None))
}

/// Sends SIGSTOP and waits for it to take effect. The signal wakes only one thread, and the others
/// can keep serving requests until that thread is scheduled.
pub(crate) fn suspend(process: &Child) {
    let id = Pid::from_child(process);
    let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    if kill_process(id, Signal::STOP).is_ok() {
        let _ = waitid(WaitId::Pid(id), until);
    }
}

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Long enough for a server to start or respond, even on a loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const LOG: &str = "server.log";
