//! Finds and runs the programs. They refuse to run as root, so root runs them as `nobody`.

use std::{
    env,
    ffi::OsStr,
    fs, io,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::geteuid;

use super::ADMIN;
use crate::server::ServerError;

/// The path of a program of PostgreSQL. Debian does not put most of them on the `PATH`.
pub(super) fn postgres(name: &str) -> Result<PathBuf, ServerError> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian = versions.flatten().map(|version| version.path().join("bin"));
    Ok(find("initdb", debian)?.with_file_name(name))
}

pub(super) fn pgbouncer() -> Result<PathBuf, ServerError> {
    find("pgbouncer", [PathBuf::from("/usr/sbin")])
}

/// Resolves symbolic links, because the `PATH` may contain links to only some of the programs.
fn find(
    name: &'static str,
    elsewhere: impl IntoIterator<Item = PathBuf>,
) -> Result<PathBuf, ServerError> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut folders = env::split_paths(&path).chain(elsewhere);
    let found = folders.find_map(|folder| folder.join(name).canonicalize().ok());
    found.ok_or(ServerError::NoPostgres(name))
}

/// A command that runs in this folder, and appends its output to the [`log`] there.
pub(super) fn command(program: &Path, folder: &Path) -> io::Result<Command> {
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG))?;
    let mut command = Command::new(program);
    command.current_dir(folder).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log);
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    Ok(command)
}

pub(super) fn log(folder: &Path) -> String {
    let log = fs::read(folder.join(LOG)).unwrap_or_default();
    String::from_utf8_lossy(&log).into_owned()
}

/// Gives a file or a folder to the user that runs the programs.
pub(super) fn hand_over(path: &Path) -> io::Result<()> {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
}

/// Waits until the log of a process or its state shows that it accepts connections.
pub(super) fn wait_until_ready(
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
pub(super) fn is_running(process: &mut Child) -> bool {
    matches!(process.try_wait(), Ok(None))
}

/// Runs statements as the administrator, and returns a line for each row.
pub(super) fn psql(
    host: impl AsRef<OsStr>,
    port: u16,
    database: &str,
    sql: &str,
) -> Result<String, ServerError> {
    let output = Command::new(postgres("psql")?)
        .env_clear()
        .args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only"])
        .args(["--username", ADMIN, "--dbname", database, "--command", sql])
        .args(["--port", &port.to_string(), "--host"])
        .arg(host)
        .output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(ServerError::Sql(text(&output.stderr)))
    }
}

pub(super) const PAUSE: Duration = Duration::from_millis(5);
/// Longer than a server needs to start or to answer, even on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const LOG: &str = "server.log";
const NOBODY: u32 = 65_534;
