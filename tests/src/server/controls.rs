//! Changing and inspecting a running server.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{Server, ServerError, process::CONNECTION_NAME};

/// Methods that change the server's state.
impl Server {
    /// Deletes all scripts that the server has cached.
    pub fn flush_scripts(&self) -> Result<(), ServerError> {
        self.cmd(&["SCRIPT", "FLUSH"])
    }

    /// Makes the server a replica of a master that does not exist. It keeps its data, and rejects
    /// writes until it is [promoted](Self::promote).
    pub fn make_read_only(&self) -> Result<(), ServerError> {
        // Nothing listens on port 1.
        self.cmd(&["REPLICAOF", "127.0.0.1", "1"])
    }

    /// Makes the server a replica of `master`, and waits until it has the master's data.
    ///
    /// # Errors
    ///
    /// * [`ServerError::Command`] if the server does not answer;
    /// * [`ServerError::Late`] if it does not get the data within a minute.
    pub fn replicate(&self, master: &Self) -> Result<(), ServerError> {
        // By default, the master waits five seconds for other replicas.
        master.cmd::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])?;
        if let Some(password) = &master.options().password {
            self.cmd::<()>(&["CONFIG", "SET", "masterauth", password])?;
        }
        if master.options().tls {
            self.cmd::<()>(&["CONFIG", "SET", "tls-replication", "yes"])?;
        }
        self.cmd::<()>(&["REPLICAOF", "127.0.0.1", &master.port().to_string()])?;
        let deadline = Instant::now() + Duration::from_secs(60);
        while Instant::now() < deadline {
            let info: String = self.cmd(&["INFO", "replication"])?;
            if info.contains("master_link_status:up") {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Err(ServerError::Late("a replica to get the data of its master"))
    }

    /// Makes a replica a master, which accepts writes.
    pub fn promote(&self) -> Result<(), ServerError> {
        self.cmd(&["REPLICAOF", "NO", "ONE"])
    }

    /// Sets the memory limit so low that the server rejects new keys, until
    /// [`free_memory`](Self::free_memory).
    pub fn fill_memory(&self) -> Result<(), ServerError> {
        self.cmd(&["CONFIG", "SET", "maxmemory", "1"])
    }

    /// Removes the memory limit.
    pub fn free_memory(&self) -> Result<(), ServerError> {
        self.cmd(&["CONFIG", "SET", "maxmemory", "0"])
    }

    /// Changes the password of the default user, also for later restarts. Existing connections stay
    /// authenticated.
    pub fn set_password(&mut self, password: impl Into<String>) -> Result<(), ServerError> {
        let password = password.into();
        self.cmd::<()>(&["CONFIG", "SET", "requirepass", &password])?;
        self.options_mut().password = Some(password);
        Ok(())
    }
}

/// Methods that inspect keys, connections and command counts.
impl Server {
    /// The names of all keys, sorted. Subscriber flags are left out, because they are never
    /// deleted, but expire within seconds.
    pub fn keys(&self) -> Result<Vec<String>, ServerError> {
        let mut keys: Vec<String> = self.cmd(&["KEYS", "*"])?;
        keys.retain(|key| !key.ends_with("#redlocks:watched"));
        keys.sort();
        Ok(keys)
    }

    /// The ids of all client connections, excluding replication links and this crate's own
    /// connections.
    pub fn connections(&self) -> Result<Vec<u64>, ServerError> {
        let list: String = self.cmd(&["CLIENT", "LIST"])?;
        let of_clients = list.lines().filter(|line| {
            let flags = field(line, "flags").unwrap_or_default();
            field(line, "name") != Some(CONNECTION_NAME) && !flags.contains(['M', 'S'])
        });
        Ok(of_clients
            .filter_map(|line| field(line, "id")?.parse().ok())
            .collect())
    }

    /// How often the server has executed a command since its start, including calls in scripts.
    ///
    /// Rejected commands do not count, for example writes to a replica.
    pub fn calls(&self, command: &str) -> Result<u64, ServerError> {
        let stats: String = self.cmd(&["INFO", "commandstats"])?;
        let prefix = format!("cmdstat_{}:calls=", command.to_lowercase());
        let calls = stats
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.split(',').next()?.parse().ok());
        Ok(calls.unwrap_or(0))
    }
}

/// A field in a line of `CLIENT LIST`: `id=3 addr=… flags=N …`.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ')
        .find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}
