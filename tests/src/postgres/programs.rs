//! Finds and runs the programs. They refuse to run as root, so root runs them as `nobody`.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::geteuid;

use super::ADMIN;
use crate::server::{
    ServerError,
    programs::{find, logged_command},
};

/// The path of a program of PostgreSQL. Debian does not put most of them on the `PATH`.
pub(super) fn postgres(name: &str) -> Result<PathBuf, ServerError> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian = versions.flatten().map(|version| version.path().join("bin"));
    let initdb = find("initdb", debian).ok_or(ServerError::NoPostgres("initdb"))?;
    Ok(initdb.with_file_name(name))
}

pub(super) fn pgbouncer() -> Result<PathBuf, ServerError> {
    find("pgbouncer", [PathBuf::from("/usr/sbin")]).ok_or(ServerError::NoPostgres("pgbouncer"))
}

/// A [logged command](logged_command) for the user that runs the programs.
pub(super) fn command(program: &Path, folder: &Path) -> io::Result<Command> {
    let mut command = logged_command(program, folder)?;
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    Ok(command)
}

/// Gives a file or a folder to the user that runs the programs.
pub(super) fn hand_over(path: &Path) -> io::Result<()> {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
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

const NOBODY: u32 = 65_534;
