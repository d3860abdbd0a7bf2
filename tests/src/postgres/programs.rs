//! Locates and runs the PostgreSQL binaries. They refuse to run as root, so the harness drops to
//! `nobody` when necessary.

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

/// Returns the path to a PostgreSQL binary. Debian keeps most of them off the `PATH`.
pub(super) fn postgres(name: &str) -> Result<PathBuf, ServerError> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian = versions.flatten().map(|version| version.path().join("bin"));
    let initdb = find("initdb", debian).ok_or(ServerError::NoPostgres("initdb"))?;
    Ok(initdb.with_file_name(name))
}

pub(super) fn pgbouncer() -> Result<PathBuf, ServerError> {
    find("pgbouncer", [PathBuf::from("/usr/sbin")]).ok_or(ServerError::NoPostgres("pgbouncer"))
}

/// Builds a [logged command](logged_command) that runs as the server's user.
pub(super) fn command(program: &Path, dir: &Path) -> io::Result<Command> {
    let mut command = logged_command(program, dir)?;
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    Ok(command)
}

/// Makes the server's user the owner of `path`.
pub(super) fn chown_to_server(path: &Path) -> io::Result<()> {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
}

/// Runs `sql` as the administrator and returns one line per row.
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
