//! Runs a Redis Sentinel deployment and triggers failovers.

use std::{collections::HashMap, fs, sync::Arc, time::Duration};

use redis::FromRedisValue;

use super::{Options, Server, ServerError, Servers, temp_dir::TempDir, wait};

/// A Redis Sentinel deployment: a master, its replicas and the sentinels that monitor them.
///
/// All processes are killed on drop, even during a panic.
///
/// ```no_run
/// use redlocks_tests::server::Sentinel;
///
/// let mut deployment = Sentinel::start(1, 3)?;
/// let before = deployment.master()?.port();
/// deployment.fail_over()?; // kills the master and waits until a replica is promoted
/// assert_ne!(deployment.master()?.port(), before);
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
#[derive(Debug)]
pub struct Sentinel {
    servers: Servers,
    sentinels: Servers,
    /// Holds the sentinels' configuration files, which they rewrite at run time.
    _dir: TempDir,
}

impl Sentinel {
    /// The name under which the sentinels monitor the master.
    pub const NAME: &str = "main";

    /// Starts a master with the given number of replicas and sentinels, and waits until they're
    /// ready.
    ///
    /// A failover needs a replica and a majority of the sentinels, and takes one to three seconds.
    /// It only happens while a test [waits for it](Self::wait_for_promotion), so that a busy
    /// machine cannot trigger one by accident.
    ///
    /// # Errors
    ///
    /// Fails if `sentinels` is 0, or for the same reasons as [`Server::start`]. Returns
    /// [`ServerError::NotConverged`] if the processes don't discover each other.
    pub fn start(replicas: usize, sentinels: usize) -> Result<Self, ServerError> {
        Self::with(replicas, sentinels, &Options::new(), &Options::new())
    }

    /// Like [`start`](Self::start), but with separate options for the servers and the sentinels.
    pub fn with(
        replicas: usize,
        sentinels: usize,
        server_options: &Options,
        sentinel_options: &Options,
    ) -> Result<Self, ServerError> {
        if sentinels == 0 {
            return Err(ServerError::invalid_count("a deployment needs a sentinel"));
        }
        let master = with_replication(server_options).start()?;
        let follow = format!("127.0.0.1 {}", master.port());
        let replica = with_replication(server_options).args(["--replicaof", &follow]);
        let mut servers = vec![master];
        for _ in 0..replicas {
            servers.push(replica.clone().start()?);
        }

        let not_written = |error| ServerError::NotStarted(Arc::new(error));
        let dir = TempDir::new().map_err(not_written)?;
        let config = sentinel_config(servers[0].port(), sentinels / 2 + 1, server_options);
        let sentinels = (0..sentinels)
            .map(|index| {
                let file = dir.path().join(format!("{index}.conf"));
                fs::write(&file, &config).map_err(not_written)?;
                let sentinel = Options {
                    config_file: Some(file),
                    ..sentinel_options.clone()
                };
                let sentinel = sentinel.args(["--sentinel"]).start()?;
                shorten_periods(&sentinel);
                // A two-second pause would put the sentinel in TILT mode for 30 seconds, by which
                // time a dead master's replica is too stale to promote. This command requires Redis
                // 7.
                let _ = sentinel.cmd::<()>(&["SENTINEL", "DEBUG", "TILT-TRIGGER", "3600000"]);
                Ok(sentinel)
            })
            .collect::<Result<Vec<_>, ServerError>>()?;

        let deployment = Self {
            servers: Servers::from(servers),
            sentinels: Servers::from(sentinels),
            _dir: dir,
        };
        wait::until(deployment.sentinels.iter(), "the deployment", || {
            deployment.is_complete().then_some(())
        })?;
        Ok(deployment)
    }

    /// Returns the sentinels' URLs.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.sentinels.urls()
    }

    /// Returns the original master, followed by its replicas.
    #[must_use]
    pub fn servers(&mut self) -> &mut Servers {
        &mut self.servers
    }

    /// Returns the sentinels.
    #[must_use]
    pub fn sentinels(&mut self) -> &mut Servers {
        &mut self.sentinels
    }

    /// Returns the master that the sentinels report, which may have failed since.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] unless a majority of sentinels agree on a master.
    pub fn master(&self) -> Result<&Server, ServerError> {
        self.master_index().map(|index| &self.servers[index])
    }

    /// Like [`master`](Self::master), but returns a mutable reference.
    pub fn master_mut(&mut self) -> Result<&mut Server, ServerError> {
        self.master_index().map(|index| &mut self.servers[index])
    }

    /// Kills the master and waits until a replica is promoted.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] if there are too few sentinels or no replica.
    pub fn fail_over(&mut self) -> Result<&Server, ServerError> {
        let master = self.master_mut()?;
        let port = master.port();
        master.kill();
        self.wait_for_promotion(port)
    }

    /// Performs a planned failover, in which the master and a replica swap roles and no server is
    /// killed.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] if no replica is promoted.
    pub fn planned_failover(&self) -> Result<(), ServerError> {
        let sentinel = &self.sentinels[0];
        let former = self.master()?.port();
        wait::until([sentinel], "a planned failover", || {
            if master_port(sentinel).ok()? != former {
                return Some(());
            }
            // Keep retrying, since the sentinel rejects or aborts the failover if the replica is
            // slow.
            let _ = sentinel.cmd::<()>(&["SENTINEL", "FAILOVER", Self::NAME]);
            None
        })
    }

    /// Starts a planned failover that never promotes the replica. Only the last sentinel, which
    /// runs it, knows about it.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] if there is no replica.
    pub fn start_endless_failover(&self) -> Result<(), ServerError> {
        let leader = &self.sentinels[self.sentinels.len() - 1];
        let set = |setting: &[&str]| {
            let command = [&["SENTINEL", "SET", Self::NAME], setting].concat();
            leader.cmd::<()>(&command).ok()
        };
        wait::until([leader], "an endless failover", || {
            set(&["rename-command", "SLAVEOF", "UNKNOWN"])?;
            set(&["failover-timeout", "3600000"])?;
            // Keep retrying, since the sentinel rejects or aborts the failover if the replica is
            // slow.
            let _ = leader.cmd::<()>(&["SENTINEL", "FAILOVER", Self::NAME]);
            let fields: HashMap<String, String> =
                leader.cmd(&["SENTINEL", "MASTER", Self::NAME]).ok()?;
            (fields.get("failover-state")? == "wait_promotion").then_some(())
        })
    }

    /// Waits until the server on port `former` is no longer the master. During the wait, the
    /// sentinels replace a master that is unresponsive for half a second.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] if no replica is promoted.
    pub fn wait_for_promotion(&self, former: u16) -> Result<&Server, ServerError> {
        let index = wait::until(self.sentinels.iter(), "a new master", || {
            // Set this on every iteration, because a sentinel may have missed the previous command.
            self.set_down_after(SHORT_DOWN_AFTER);
            let index = self.index_reported_by_majority()?;
            let server = &self.servers[index];
            // Don't query the former master, which may be hung.
            (server.port() != former && is_master(server)).then_some(index)
        });
        self.set_down_after(LONG_DOWN_AFTER);
        Ok(&self.servers[index?])
    }

    /// Sets how long a master can be unresponsive before the sentinels replace it.
    fn set_down_after(&self, down_after: Duration) {
        let millis = down_after.as_millis().to_string();
        let set = [
            "SENTINEL",
            "SET",
            Self::NAME,
            "down-after-milliseconds",
            &millis,
        ];
        for sentinel in self.sentinels.iter() {
            // Ignore errors from sentinels that have been killed.
            let _ = send::<()>(sentinel, &set);
        }
    }

    fn master_index(&self) -> Result<usize, ServerError> {
        wait::until(self.sentinels.iter(), "a master", || {
            self.index_reported_by_majority()
        })
    }

    fn index_reported_by_majority(&self) -> Option<usize> {
        let sentinels = self.sentinels.iter();
        let ports: Vec<u16> = sentinels.filter_map(|one| master_port(one).ok()).collect();
        self.servers.iter().position(|server| {
            let votes = ports.iter().filter(|&&port| port == server.port()).count();
            votes > self.sentinels.len() / 2
        })
    }

    /// Returns `true` once the sentinels have discovered each other and every replica has synced.
    fn is_complete(&self) -> bool {
        let others = (self.sentinels.len() - 1).to_string();
        let replicas = (self.servers.len() - 1).to_string();
        let knows_all = |sentinel: &Server| {
            let fields =
                sentinel.cmd::<HashMap<String, String>>(&["SENTINEL", "MASTER", Self::NAME]);
            fields.is_ok_and(|fields| {
                fields.get("num-other-sentinels") == Some(&others)
                    && fields.get("num-slaves") == Some(&replicas)
                    && fields.get("flags").is_some_and(|flags| flags == "master")
            })
        };
        let is_synced = |replica: &Server| {
            let info = replica.cmd::<String>(&["INFO", "replication"]);
            info.is_ok_and(|info| info.contains("master_link_status:up"))
        };
        self.servers[1..].iter().all(is_synced) && self.sentinels.iter().all(knows_all)
    }
}

/// Returns the master's port as reported by `sentinel`.
fn master_port(sentinel: &Server) -> redis::RedisResult<u16> {
    let command = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", Sentinel::NAME];
    let (_, port): (String, u16) = send(sentinel, &command)?;
    Ok(port)
}

/// Sends a command with a short timeout, because the sentinel may be suspended.
fn send<T: FromRedisValue>(sentinel: &Server, words: &[&str]) -> redis::RedisResult<T> {
    let mut connection =
        redis::Client::open(sentinel.url())?.get_connection_with_timeout(SENTINEL_TIMEOUT)?;
    connection.set_read_timeout(Some(SENTINEL_TIMEOUT))?;
    redis::cmd(words[0]).arg(&words[1..]).query(&mut connection)
}

fn is_master(server: &Server) -> bool {
    let info = server.cmd::<String>(&["INFO", "replication"]);
    info.is_ok_and(|info| info.contains("role:master"))
}

/// Adds the options that allow any server to become a replica of any other.
fn with_replication(options: &Options) -> Options {
    // By default, a master delays the sync by five seconds in case more replicas connect.
    let options = options.clone().args(["--repl-diskless-sync-delay", "0"]);
    let options = options.args(["--rename-command", "SLAVEOF", SLAVEOF]);
    match options.password.clone() {
        Some(password) => options.args(["--masterauth".to_owned(), password]),
        None => options,
    }
}

/// Generates a sentinel's configuration file. The short failover timeout ensures a quick reelection
/// after a split vote.
fn sentinel_config(port: u16, quorum: usize, server_options: &Options) -> String {
    let name = Sentinel::NAME;
    let mut lines = vec![
        format!("sentinel monitor {name} 127.0.0.1 {port} {quorum}"),
        format!(
            "sentinel down-after-milliseconds {name} {}",
            LONG_DOWN_AFTER.as_millis()
        ),
        format!("sentinel failover-timeout {name} 2000"),
        format!("sentinel rename-command {name} SLAVEOF {SLAVEOF}"),
    ];
    if let Some(password) = &server_options.password {
        // Quote the password in case it contains spaces.
        let quoted: String = password
            .bytes()
            .map(|byte| format!("\\x{byte:02x}"))
            .collect();
        lines.push(format!("sentinel auth-pass {name} \"{quoted}\""));
    }
    lines.join("\n") + "\n"
}

/// Makes a sentinel poll more often, where supported (Redis 7).
///
/// Some periods must not be too short:
///
/// * After four `PUBLISH` periods, the other sentinels assume that a promoted replica is
///   misconfigured and demote it. The promoting sentinel can take up to a second to notice the
///   promotion.
/// * A replica that hasn't responded for five `PING` periods isn't eligible for promotion.
fn shorten_periods(sentinel: &Server) {
    let periods = [
        ("INFO-PERIOD", "100"),
        ("ASK-PERIOD", "100"),
        ("PUBLISH-PERIOD", "500"),
    ];
    for (name, millis) in periods {
        let _ = sentinel.cmd::<()>(&["SENTINEL", "DEBUG", name, millis]);
    }
}

/// Sentinels and their servers use this name for `SLAVEOF`. Another test's server may reuse the
/// port of a killed server, and the sentinels must not turn it into a replica.
const SLAVEOF: &str = "SLAVEOF-OF-REDLOCKS-TESTS";

const SENTINEL_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a master can be unresponsive before it's replaced. The short limit applies while a test
/// is waiting for a failover.
const LONG_DOWN_AFTER: Duration = Duration::from_secs(60);
const SHORT_DOWN_AFTER: Duration = Duration::from_millis(500);
