//! Methods for reconfiguring and inspecting a running Redis server.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{Server, ServerError, process::CONNECTION_NAME};

/// Methods that change the server's state.
impl Server {
    /// Flushes the server's script cache.
    pub fn flush_scripts(&self) -> Result<(), ServerError> {
        self.cmd(&["SCRIPT", "FLUSH"])
    }

    /// Makes the server a replica of a master that does not exist. It keeps its data, and rejects
    /// writes until it is [promoted](Self::promote).
    pub fn make_read_only(&self) -> Result<(), ServerError> {
        // Nothing listens on port 1.
        self.cmd(&["REPLICAOF", "127.0.0.1", "1"])
    }

    /// Makes the server a replica of `master` and waits for the initial sync.
    ///
    /// # Errors
    ///
    /// * [`ServerError::Command`] if the server doesn't respond.
    /// * [`ServerError::TimedOut`] if the sync takes longer than a minute.
    pub fn replicate(&self, master: &Self) -> Result<(), ServerError> {
        // By default, a master delays the sync by five seconds in case more replicas connect.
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
        Err(ServerError::TimedOut("a replica to sync with its master"))
    }

    /// Promotes a replica to master, so that it accepts writes.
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

    /// Changes the default user's password. The change survives restarts, and existing connections
    /// stay authenticated.
    pub fn set_password(&mut self, password: impl Into<String>) -> Result<(), ServerError> {
        let password = password.into();
        self.cmd::<()>(&["CONFIG", "SET", "requirepass", &password])?;
        self.options_mut().password = Some(password);
        Ok(())
    }
}

/// Methods that inspect keys, connections and command counts.
impl Server {
    /// Returns all keys in sorted order, except for subscriber flags, which are never deleted but
    /// expire within seconds.
    pub fn keys(&self) -> Result<Vec<String>, ServerError> {
        let mut keys: Vec<String> = self.cmd(&["KEYS", "*"])?;
        keys.retain(|key| !key.ends_with("#redlocks:watched"));
        keys.sort();
        Ok(keys)
    }

    /// Returns the client connection IDs, excluding replication links and the harness's own
    /// connections.
    pub fn connections(&self) -> Result<Vec<u64>, ServerError> {
        let list: String = self.cmd(&["CLIENT", "LIST"])?;
        let clients = list.lines().filter(|line| {
            let flags = field(line, "flags").unwrap_or_default();
            field(line, "name") != Some(CONNECTION_NAME) && !flags.contains(['M', 'S'])
        });
        Ok(clients
            .filter_map(|line| field(line, "id")?.parse().ok())
            .collect())
    }

    /// Returns how many times the server has executed `command` since it started, including calls
    /// from scripts.
    ///
    /// Rejected commands, such as writes to a replica, aren't counted.
    pub fn calls(&self, command: &str) -> Result<u64, ServerError> {
        let stats: String = self.cmd(&["INFO", "commandstats"])?;
        let prefix = format!("cmdstat_{}:calls=", command.to_lowercase());
        let calls = stats
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.split(',').next()?.parse().ok());
        Ok(calls.unwrap_or(0))
    }
}

/// Extracts a field from a `CLIENT LIST` line such as `id=3 addr=… flags=N …`.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ')
        .find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}
