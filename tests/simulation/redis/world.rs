//! The servers of a run, and what becomes of a command that reaches one.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use redlock_core::{FailureKind, Moment, hash_tag};
use redlock_redis::{ClientError, Value};
use redlock_testkit::SimRandom;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{
    checks::Ledger,
    history::{Condition, History},
    server::{Action, Call, Server, error, text},
};
use crate::harness::{Kind, Recorder};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    /// Independent servers.
    Servers(usize),
    /// One server behind a proxy that keeps connections open.
    Proxy,
    /// One server that reports its uptime, but no `run_id`.
    NoRunId,
    /// Three masters, and a fourth that starts without hash slots.
    Cluster,
}

impl Topology {
    /// Returns how many votes there are.
    pub(super) const fn nodes(self) -> usize {
        match self {
            Self::Servers(count) => count,
            _ => 1,
        }
    }

    /// Returns `true` if a client's connection outlives the server behind it.
    pub(super) const fn keeps_connections(self) -> bool {
        matches!(self, Self::Proxy | Self::Cluster)
    }
}

#[derive(Clone)]
pub(super) struct SharedWorld {
    state: Arc<Mutex<World>>,
    recorder: Recorder,
    start: Instant,
    pub(super) topology: Topology,
    /// Notified when a server's process ends.
    pub(super) server_ended: Arc<Notify>,
}

pub(super) struct World {
    recorder: Recorder,
    start: Instant,
    pub(super) topology: Topology,
    /// Whether the proxy presents itself as a cluster, as Envoy does.
    pub(super) poses_as_cluster: bool,
    pub(super) servers: Vec<Server>,
    /// The master of each range of hash slots.
    pub(super) owners: [usize; RANGES],
    pub(super) history: History,
    pub(super) ledger: Ledger,
}

/// The hash slots are divided into this many ranges, each of which moves as a whole.
pub(super) const RANGES: usize = 6;
const RANGE_LEN: usize = 2731;

/// The time at which a run starts, as in the other simulations. The servers have been up since
/// zero.
pub(super) const START: Duration = Duration::from_secs(3600);

impl SharedWorld {
    pub(super) fn new(recorder: &Recorder, topology: Topology) -> Self {
        let count = match topology {
            Topology::Cluster => 4,
            _ => topology.nodes(),
        };
        let mut world = World {
            recorder: recorder.clone(),
            start: Instant::now(),
            topology,
            poses_as_cluster: topology == Topology::Proxy && recorder.sim().random().chance(0.5),
            servers: Vec::new(),
            owners: [0, 0, 1, 1, 2, 2],
            history: History::default(),
            ledger: Ledger::default(),
        };
        for port in (1..).take(count) {
            world.servers.push(world.new_server(port, Duration::ZERO));
        }
        Self {
            start: world.start,
            state: Arc::new(Mutex::new(world)),
            recorder: recorder.clone(),
            topology,
            server_ended: Arc::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, World> {
        self.state.lock().unwrap()
    }

    pub(super) fn now(&self) -> Duration {
        START + self.start.elapsed()
    }

    pub(super) fn random(&self) -> &SimRandom {
        self.recorder.sim().random()
    }

    pub(super) fn sleep_until(&self, time: Duration) -> impl Future<Output = ()> + use<> {
        let remaining = time.saturating_sub(START).min(Duration::from_secs(1 << 20));
        sleep_until(self.start + remaining)
    }

    /// Waits until none of `conditions` is in effect.
    pub(super) async fn wait_out(&self, conditions: &[Condition]) {
        let end = || self.lock().history.end_of(conditions, self.now());
        while let Some(end) = end() {
            self.sleep_until(end).await;
        }
    }
}

impl fmt::Debug for SharedWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.recorder.fmt(f)
    }
}

impl World {
    pub(super) fn now(&self) -> Duration {
        START + self.start.elapsed()
    }

    pub(super) fn random(&self) -> &SimRandom {
        self.recorder.sim().random()
    }

    /// Returns the recorder, with its clock brought up to date.
    pub(super) fn recorder(&self) -> &Recorder {
        let sim = self.recorder.sim();
        sim.advance(Moment::from_duration(self.now()).duration_since(sim.now()));
        &self.recorder
    }

    pub(super) fn log(&self, message: fmt::Arguments<'_>) {
        self.recorder().sim().log(message);
    }

    pub(super) fn fail(&self, kind: Kind, message: impl fmt::Display) {
        self.log(format_args!("VIOLATION: {message}"));
        self.recorder().fail(kind, message);
    }

    pub(super) fn new_server(&self, port: u16, started_at: Duration) -> Server {
        let id = match self.topology {
            Topology::NoRunId => 0,
            _ => self.random().next_u64() | 1,
        };
        Server::new(id, port, started_at)
    }

    /// Returns the servers that vote on `key`.
    pub(super) fn voters(&self, key: &str) -> Range<usize> {
        if self.topology != Topology::Cluster {
            return 0..self.servers.len();
        }
        let server = self.redirect(self.owners[range_of(key)], &[key]);
        server..server + 1
    }

    /// Returns the cluster member that serves `keys` when `server` is asked for them.
    pub(super) fn redirect(&self, server: usize, keys: &[impl AsRef<str>]) -> usize {
        let range = range_of(keys[0].as_ref());
        let owner = self.owners[range];
        let now = self.now();
        let is_target = |to: &usize| {
            let migrating = Condition::Migrating { range, to: *to };
            self.history.has(migrating, now)
        };
        let is_stored = |key: &_| self.servers[owner].has_key(AsRef::as_ref(key), now);
        match (0..self.servers.len()).find(is_target) {
            Some(to) if server == to => to,
            Some(to) if !keys.iter().any(is_stored) => to,
            _ => owner,
        }
    }

    /// Executes a command of `process` that has arrived at `server`.
    pub(super) fn execute(
        &mut self,
        process: usize,
        server: usize,
        call: &Call,
    ) -> Result<Value, ClientError> {
        let now = self.now();
        let has = |condition| self.history.has(condition, now);
        if has(Condition::Down(server)) {
            return Err(match self.topology {
                Topology::Proxy => error("upstream failure"),
                _ => ClientError::not_sent(FailureKind::Unreachable, "connection refused"),
            });
        }
        let is_cluster = self.topology == Topology::Cluster;
        let mode = |is_cluster| if is_cluster { "cluster" } else { "standalone" };
        let denies_info = has(Condition::DeniesInfo(server));
        let is_stored = |key: &String| self.servers[server].has_key(key, now);
        let is_split = || !call.keys.iter().all(is_stored);
        match call.action {
            Action::Info if denies_info => Err(error("NOPERM no permission to run 'info'")),
            Action::Info => {
                self.ledger.on_contact(process, server, now);
                Ok(self.servers[server].info(mode(is_cluster || self.poses_as_cluster), now))
            }
            Action::ClusterSlots => Ok(self.cluster_slots()),
            _ if has(Condition::Starting(server)) && !call.keys.is_empty() => {
                Err(error("LOADING Redis is loading the dataset in memory"))
            }
            _ if call.keys.len() > 1 && self.is_migrating(&call.keys[0]) && is_split() => {
                Err(error("TRYAGAIN Multiple keys request during rehashing"))
            }
            _ => {
                let info = |server: &Server| match denies_info {
                    true => Value::Nil,
                    false => server.info(mode(is_cluster), now),
                };
                let (reply, vote) = self.servers[server].execute(call, now, info)?;
                if let (Action::Lock(request), Some(vote)) = (&call.action, vote) {
                    self.on_vote(process, server, request, vote);
                }
                Ok(reply)
            }
        }
    }

    pub(super) fn is_migrating(&self, key: &str) -> bool {
        let now = self.now();
        self.was_migrating(key, &(now..now))
    }

    pub(super) fn was_migrating(&self, key: &str, span: &Range<Duration>) -> bool {
        self.history.during(span).any(|(condition, _)| {
            matches!(condition, Condition::Migrating { range, .. } if *range == range_of(key))
        })
    }

    fn cluster_slots(&self) -> Value {
        let int = |number: usize| Value::Int(number.try_into().unwrap());
        let entry = |(range, owner): (usize, &usize)| {
            let first = range * RANGE_LEN;
            let last = (first + RANGE_LEN - 1).min(16_383);
            let port = int(self.servers[*owner].port.into());
            let master = Value::Array(vec![text("host"), port]);
            Value::Array(vec![int(first), int(last), master])
        };
        Value::Array(self.owners.iter().enumerate().map(entry).collect())
    }
}

/// Returns the range that contains the hash slot of `key`.
pub(super) fn range_of(key: &str) -> usize {
    let shift = |crc: u16, _| (crc << 1) ^ ((crc >> 15) * 0x1021);
    let add = |crc: u16, byte| (0..8).fold(crc ^ (u16::from(byte) << 8), shift);
    let crc = hash_tag(key).unwrap_or(key).bytes().fold(0, add);
    usize::from(crc % 16_384) / RANGE_LEN
}
