//! Locates the server binary and hides the differences between MariaDB and MySQL.

use std::{
    env, io,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use rustix::process::geteuid;

use crate::server::{
    ServerError,
    programs::{find, logged_command},
    template,
};

/// The installed server binary.
#[derive(Debug)]
pub(super) struct Program {
    path: PathBuf,
    /// An initialized data directory that is copied for each new server.
    pub(super) template: PathBuf,
}

impl Program {
    pub(super) fn installed() -> Result<&'static Self, ServerError> {
        static PROGRAM: OnceLock<Result<Program, ServerError>> = OnceLock::new();
        let program = PROGRAM.get_or_init(|| {
            let path = locate().ok_or(ServerError::NoMySql)?;
            let template = template::find_or_create("mysql", &path, |dir| initialize(&path, dir))?;
            Ok(Self { path, template })
        });
        program.as_ref().map_err(Clone::clone)
    }

    pub(super) fn is_mariadb(&self) -> bool {
        is_mariadb(&self.path)
    }

    /// Builds the command that runs a minimal server in `dir`.
    pub(super) fn command(&self, dir: &Path) -> io::Result<Command> {
        let mut command = logged_command(&self.path, dir)?;
        command.args(arguments(&self.path, dir));
        Ok(command)
    }
}

fn locate() -> Option<PathBuf> {
    if let Some(path) = env::var_os("REDLOCKS_MYSQL") {
        return Path::new(&path).canonicalize().ok();
    }
    let installed = |name| find(name, [PathBuf::from("/usr/sbin")]);
    installed("mariadbd").or_else(|| installed("mysqld"))
}

/// Detects MariaDB by its resolved path, since its `mysqld` is a symlink to `mariadbd`.
fn is_mariadb(server: &Path) -> bool {
    server.ends_with("mariadbd")
}

/// Builds the command that initializes a data directory with a passwordless `root` user.
fn initialize(server: &Path, dir: &Path) -> io::Result<Command> {
    let (program, flags) = if is_mariadb(server) {
        let flags = ["--skip-test-db", "--auth-root-authentication-method=normal"];
        let script = server.with_file_name("../bin/mariadb-install-db");
        (script, flags.to_vec())
    } else {
        (server.to_owned(), vec!["--initialize-insecure"])
    };
    let mut command = logged_command(&program, dir)?;
    command.args(arguments(server, dir)).args(flags);
    Ok(command)
}

fn arguments(server: &Path, dir: &Path) -> Vec<String> {
    let own = if is_mariadb(server) { MARIADB } else { MYSQL };
    let settings = COMMON.iter().chain(own).map(|&setting| setting.to_owned());
    let mut arguments: Vec<_> = settings.collect();
    arguments.push(format!("--datadir={}/data", dir.display()));
    arguments.push(format!("--tmpdir={}", dir.display()));
    if geteuid().is_root() {
        arguments.push("--user=root".to_owned());
    }
    arguments
}

/// Keeps files and buffers as small as possible, since most tests start their own server.
const COMMON: &[&str] = &[
    "--no-defaults",
    "--performance-schema=0",
    "--key-buffer-size=64K",
    "--table-open-cache=200",
    "--innodb-buffer-pool-size=8M",
    "--innodb-log-buffer-size=2M",
    "--innodb-autoextend-increment=1",
    "--innodb-doublewrite=0",
    // Running many servers would exhaust the kernel's AIO contexts.
    "--innodb-use-native-aio=0",
];

const MARIADB: &[&str] = &[
    "--innodb-log-file-size=4M",
    "--innodb-data-file-path=ibdata1:6M:autoextend",
    "--innodb-temp-data-file-path=ibtmp1:3M:autoextend",
    "--innodb-undo-tablespaces=0",
    "--aria-pagecache-buffer-size=1M",
];

const MYSQL: &[&str] = &[
    // The first setting replaced the second in MySQL 8.0.30.
    "--loose-innodb-redo-log-capacity=8M",
    "--loose-innodb-log-file-size=4M",
    "--loose-mysqlx=0",
];
