//! Finds and runs the programs of a database.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::ServerError;

/// Searches the `PATH`, and then other folders. It resolves symbolic links, because the `PATH` may
/// contain links to only some of the programs.
pub(crate) fn find(name: &str, elsewhere: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut folders = env::split_paths(&path).chain(elsewhere);
    folders.find_map(|folder| folder.join(name).canonicalize().ok())
}

/// A command that runs in this folder, and appends its output to the [`log`] there.
pub(crate) fn logged_command(program: &Path, folder: &Path) -> io::Result<Command> {
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG))?;
    let mut command = Command::new(program);
    command.current_dir(folder).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log);
    Ok(command)
}

pub(crate) fn log(folder: &Path) -> String {
    let log = fs::read(folder.join(LOG)).unwrap_or_default();
    String::from_utf8_lossy(&log).into_owned()
}

/// Waits until the log of a process or its state shows that it accepts connections.
pub(crate) fn wait_until_ready(
    process: &mut Child,
    port: u16,
    folder: &Path,
    is_ready: impl Fn() -> bool,
) -> Result<(), ServerError> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline && is_running(process) {
        if is_ready() {
            return Ok(());
        }
        thread::sleep(PAUSE);
    }
    let log = log(folder);
    let lines: Vec<_> = log.lines().collect();
    let log = lines[lines.len().saturating_sub(5)..].join(" | ");
    Err(ServerError::NotReady { port, log })
}

/// After a process has ended, its id may belong to another one.
pub(crate) fn is_running(process: &mut Child) -> bool {
    matches!(process.try_wait(), Ok(None))
}

/// Sends SIGSTOP, and waits until it has taken effect. The signal wakes only one thread, and the
/// others can answer requests until that one runs.
pub(crate) fn suspend(process: &Child) {
    let id = Pid::from_child(process);
    let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    if kill_process(id, Signal::STOP).is_ok() {
        let _ = waitid(WaitId::Pid(id), until);
    }
}

pub(crate) const PAUSE: Duration = Duration::from_millis(5);
/// Longer than a server needs to start or to answer, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const LOG: &str = "server.log";
