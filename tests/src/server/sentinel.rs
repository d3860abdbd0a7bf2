use std::{collections::HashMap, fs, sync::Arc, time::Duration};

use redis::FromRedisValue;

use super::{Options, Server, ServerError, Servers, temp_dir::TempDir, wait};

/// A master with replicas, and sentinels that promote a replica if the master fails.
///
/// All processes end when this is dropped, even by a panic.
///
/// ```no_run
/// use redlocks_tests::server::Sentinel;
///
/// let mut deployment = Sentinel::start(1, 3)?;
/// let before = deployment.master()?.port();
/// deployment.fail_over()?; // kills the master, and waits until a replica is promoted
/// assert_ne!(deployment.master()?.port(), before);
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
#[derive(Debug)]
pub struct Sentinel {
    servers: Servers,
    sentinels: Servers,
    /// The configuration files of the sentinels, which they also write.
    _dir: TempDir,
}

impl Sentinel {
    /// The name of the master in the configuration of the sentinels.
    pub const NAME: &str = "main";

    /// Starts a master with this many replicas and sentinels, and waits until they are ready.
    ///
    /// A failover needs a replica and a majority of the sentinels, and takes one to three seconds.
    /// It only happens while a test [waits for it](Self::wait_for_promotion), so that a busy
    /// machine cannot trigger one by accident.
    ///
    /// # Errors
    ///
    /// As [`Server::start`], if `sentinels` is 0, and [`ServerError::NotAgreed`] if the processes
    /// do not find each other.
    pub fn start(replicas: usize, sentinels: usize) -> Result<Self, ServerError> {
        Self::with(replicas, sentinels, &Options::new(), &Options::new())
    }

    /// As [`start`](Self::start), with options for the servers, and others for the sentinels.
    pub fn with(
        replicas: usize,
        sentinels: usize,
        of_servers: &Options,
        of_sentinels: &Options,
    ) -> Result<Self, ServerError> {
        if sentinels == 0 {
            return Err(ServerError::nothing_to_start(
                "a deployment needs a sentinel",
            ));
        }
        let master = server_options(of_servers).start()?;
        let follow = format!("127.0.0.1 {}", master.port());
        let replica = server_options(of_servers).args(["--replicaof", &follow]);
        let mut servers = vec![master];
        for _ in 0..replicas {
            servers.push(replica.clone().start()?);
        }

        let not_written = |error| ServerError::NotStarted(Arc::new(error));
        let dir = TempDir::new().map_err(not_written)?;
        let config = sentinel_config(servers[0].port(), sentinels / 2 + 1, of_servers);
        let sentinels = (0..sentinels)
            .map(|index| {
                let file = dir.path().join(format!("{index}.conf"));
                fs::write(&file, &config).map_err(not_written)?;
                let sentinel = Options {
                    config_file: Some(file),
                    ..of_sentinels.clone()
                };
                let sentinel = sentinel.args(["--sentinel"]).start()?;
                shorten_periods(&sentinel);
                // After a pause of two seconds, a sentinel would do nothing for half a minute (TILT
                // mode). By then, the replica of a dead master is too outdated to be promoted. This
                // command needs Redis 7.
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

    /// The URLs of the sentinels.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.sentinels.urls()
    }

    /// The first master, and then its replicas.
    #[must_use]
    pub fn servers(&mut self) -> &mut Servers {
        &mut self.servers
    }

    /// The sentinels.
    #[must_use]
    pub fn sentinels(&mut self) -> &mut Servers {
        &mut self.sentinels
    }

    /// The master according to the sentinels. It may have failed meanwhile.
    ///
    /// # Errors
    ///
    /// [`ServerError::NotAgreed`] if no majority of the sentinels reports the same master.
    pub fn master(&self) -> Result<&Server, ServerError> {
        self.index_of_master().map(|index| &self.servers[index])
    }

    /// Like [`master`](Self::master), but returns a mutable reference.
    pub fn master_mut(&mut self) -> Result<&mut Server, ServerError> {
        self.index_of_master().map(|index| &mut self.servers[index])
    }

    /// Kills the master, and waits until a replica is promoted.
    ///
    /// # Errors
    ///
    /// [`ServerError::NotAgreed`] if there are too few sentinels, or no replica.
    pub fn fail_over(&mut self) -> Result<&Server, ServerError> {
        let master = self.master_mut()?;
        let port = master.port();
        master.kill();
        self.wait_for_promotion(port)
    }

    /// Makes a planned failover: a replica becomes the master, and the master a replica. No server
    /// is killed.
    ///
    /// # Errors
    ///
    /// [`ServerError::NotAgreed`] if no replica is promoted.
    pub fn switch(&self) -> Result<(), ServerError> {
        let sentinel = &self.sentinels[0];
        let former = self.master()?.port();
        wait::until([sentinel], "a planned failover", || {
            if master_port(sentinel).ok()? != former {
                return Some(());
            }
            // Repeated, because the sentinel rejects or aborts the failover if the replica is slow.
            let _ = sentinel.cmd::<()>(&["SENTINEL", "FAILOVER", Self::NAME]);
            None
        })
    }

    /// Waits until the master is no longer the server on port `former`. During the wait, the
    /// sentinels replace a master that is silent for half a second.
    ///
    /// # Errors
    ///
    /// [`ServerError::NotAgreed`] if no replica is promoted.
    pub fn wait_for_promotion(&self, former: u16) -> Result<&Server, ServerError> {
        let index = wait::until(self.sentinels.iter(), "a new master", || {
            // Set this on every iteration, because a sentinel may have missed the previous command.
            self.set_down_after(SHORT_SILENCE);
            let index = self.index_reported_by_majority()?;
            let server = &self.servers[index];
            // The former master may hang, so it must not receive a request.
            (server.port() != former && is_master(server)).then_some(index)
        });
        self.set_down_after(LONG_SILENCE);
        Ok(&self.servers[index?])
    }

    /// Sets how long a master can be silent before the sentinels replace it.
    fn set_down_after(&self, silence: Duration) {
        let millis = silence.as_millis().to_string();
        let set = [
            "SENTINEL",
            "SET",
            Self::NAME,
            "down-after-milliseconds",
            &millis,
        ];
        for sentinel in self.sentinels.iter() {
            // Sentinels that were killed do not answer.
            let _ = send::<()>(sentinel, &set);
        }
    }

    fn index_of_master(&self) -> Result<usize, ServerError> {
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

    /// Whether each sentinel knows all others, and each replica has the master's data.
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
        let follows = |replica: &Server| {
            let info = replica.cmd::<String>(&["INFO", "replication"]);
            info.is_ok_and(|info| info.contains("master_link_status:up"))
        };
        self.servers[1..].iter().all(follows) && self.sentinels.iter().all(knows_all)
    }
}

/// The port of the master according to this sentinel.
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

/// Options that each server needs, because any of them can become a replica of any other.
fn server_options(options: &Options) -> Options {
    // By default, a master waits five seconds for other replicas.
    let options = options.clone().args(["--repl-diskless-sync-delay", "0"]);
    let options = options.args(["--rename-command", "SLAVEOF", SLAVEOF]);
    match options.password.clone() {
        Some(password) => options.args(["--masterauth".to_owned(), password]),
        None => options,
    }
}

/// The configuration file of a sentinel. After a split vote, the next election begins soon.
fn sentinel_config(port: u16, quorum: usize, of_servers: &Options) -> String {
    let name = Sentinel::NAME;
    let mut lines = vec![
        format!("sentinel monitor {name} 127.0.0.1 {port} {quorum}"),
        format!(
            "sentinel down-after-milliseconds {name} {}",
            LONG_SILENCE.as_millis()
        ),
        format!("sentinel failover-timeout {name} 2000"),
        format!("sentinel rename-command {name} SLAVEOF {SLAVEOF}"),
    ];
    if let Some(password) = &of_servers.password {
        // Without quotes, the password would end at a space.
        let quoted: String = password
            .bytes()
            .map(|byte| format!("\\x{byte:02x}"))
            .collect();
        lines.push(format!("sentinel auth-pass {name} \"{quoted}\""));
    }
    lines.join("\n") + "\n"
}

/// Shortens the periods of a sentinel's requests, if it supports that (Redis 7).
///
/// Some periods must not be too short:
///
/// * After four periods of `PUBLISH`, other sentinels assume that a promoted replica is
///   misconfigured, and make it a replica again. The sentinel that promotes it notices the
///   promotion only within a second.
/// * A replica that has not answered for five periods of `PING` is not promoted.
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

/// How long a master can be silent before it is replaced. The short limit applies while a test
/// waits for a failover.
const LONG_SILENCE: Duration = Duration::from_secs(60);
const SHORT_SILENCE: Duration = Duration::from_millis(500);
