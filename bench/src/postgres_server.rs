//! A temporary PostgreSQL server.

use std::{
    env,
    fs::{self, File},
    net::TcpListener,
    os::unix::{fs::chown, process::CommandExt},
    path::PathBuf,
    process::{self, Child, Command},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::Failure;

/// A server on the loopback interface. Dropping this stops it and deletes its data.
#[derive(Debug)]
pub(crate) struct PostgresServer {
    programs: PathBuf,
    data: PathBuf,
    port: u16,
    process: Option<Child>,
}

impl PostgresServer {
    /// Starts a server, and waits until it accepts connections. Returns `None` if PostgreSQL is not
    /// installed.
    pub(crate) fn start() -> Result<Option<Self>, Failure> {
        let Some(programs) = find_programs() else {
            return Ok(None);
        };
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let data = env::temp_dir().join(format!("redlocks-postgres-{}", process::id()));
        fs::create_dir(&data)?;
        let mut server = Self {
            programs,
            data,
            port,
            process: None,
        };
        server.create_database()?;
        server.launch()?;
        Ok(Some(server))
    }

    pub(crate) fn url(&self) -> String {
        format!("postgresql://bench@127.0.0.1:{}/postgres", self.port)
    }

    pub(crate) fn major_version(&self) -> Result<String, Failure> {
        Ok(fs::read_to_string(self.data.join("PG_VERSION"))?
            .trim()
            .to_owned())
    }

    fn create_database(&self) -> Result<(), Failure> {
        if geteuid().is_root() {
            chown(&self.data, Some(NOBODY), Some(NOBODY))?;
        }
        let options = [
            "--username=bench",
            "--auth=trust",
            "--no-locale",
            "--no-sync",
        ];
        let output = self.command("initdb").args(options).output()?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            return Err(format!("initdb failed: {}", message.trim()).into());
        }
        Ok(())
    }

    /// Does not use `pg_ctl`, because that detaches the server, which would then survive Ctrl-C.
    fn launch(&mut self) -> Result<(), Failure> {
        let address = ["-h", "127.0.0.1", "-p", &self.port.to_string()];
        let log = self.data.join("server.log");
        let mut postgres = self.command("postgres");
        postgres
            .args(address)
            .arg("--unix_socket_directories=")
            .stderr(File::create(&log)?);
        self.process = Some(postgres.spawn()?);
        for _ in 0..PROBES {
            if self
                .command("pg_isready")
                .args(address)
                .output()?
                .status
                .success()
            {
                return Ok(());
            }
            thread::sleep(PROBE_INTERVAL);
        }
        Err(format!(
            "PostgreSQL did not start: {}",
            fs::read_to_string(log)?.trim()
        )
        .into())
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env("PGDATA", &self.data).current_dir(&self.data);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // Unlike SIGKILL, this also ends the server's child processes and frees its shared
            // memory.
            let _ = kill_process(Pid::from_child(process), Signal::QUIT);
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.data);
    }
}

/// The directory of PostgreSQL's server programs. Debian does not put them on the `PATH`.
fn find_programs() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let versions = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let debian = versions.map(|version| version.path().join("bin"));
    let mut directories = env::split_paths(&path).chain(debian);
    // Resolves symbolic links, because the `PATH` may contain links to only some of the programs.
    let initdb = directories.find_map(|directory| directory.join("initdb").canonicalize().ok())?;
    Some(initdb.parent()?.to_owned())
}

/// The user and group that replace root, because PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const PROBES: u32 = 200;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
