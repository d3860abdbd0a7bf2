//! Runs a Redis Cluster, with support for slot migration and failover.

use std::{
    ops::{Deref, DerefMut},
    time::{Duration, Instant},
};

use super::{Options, Server, ServerError, Servers, port, wait};

/// A Redis Cluster with no replicas. Dereferences to a slice of its masters.
///
/// The servers are killed on drop, even during a panic. Requires Redis 7.0 or later, or Valkey.
///
/// One failed server takes down the whole cluster unless it was started with
/// `--cluster-require-full-coverage no`. Failures are detected after ten seconds. You can change
/// that with `--cluster-node-timeout`, but shorter timeouts risk false positives on a loaded
/// machine.
///
/// ```no_run
/// use redlocks_tests::server::Cluster;
///
/// let cluster = Cluster::start()?;
/// let slot = cluster.slot("key")?;
/// let owner = cluster.owner(slot)?;
/// cluster.move_slot(slot, (owner + 1) % cluster.len())?;
/// # Ok::<(), redlocks_tests::server::ServerError>(())
/// ```
#[derive(Debug)]
pub struct Cluster(Servers);

impl Cluster {
    /// Starts a minimal cluster of three masters and waits until it's ready, which takes about two
    /// seconds.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Server::start`], or [`ServerError::NotConverged`] if the
    /// servers don't form a cluster.
    pub fn start() -> Result<Self, ServerError> {
        Self::with(3, &Options::new())
    }

    /// Starts the given number of masters, all with the same options.
    ///
    /// # Errors
    ///
    /// Fails if `masters` is 0, or for the same reasons as [`Cluster::start`].
    pub fn with(masters: usize, options: &Options) -> Result<Self, ServerError> {
        if masters == 0 {
            return Err(ServerError::invalid_count("a cluster needs a master"));
        }
        let started = (0..masters)
            .map(|_| start_member(options))
            .collect::<Result<Vec<_>, _>>()?;
        let (buses, servers): (Vec<_>, Vec<_>) = started.into_iter().unzip();
        let cluster = Self(Servers::from(servers));
        cluster.assign_slots()?;
        // Give each master its own epoch, so that no time is spent resolving epoch collisions.
        for (index, server) in cluster.iter().enumerate() {
            server.cmd::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()])?;
        }
        if let Some((first, others)) = cluster.split_first() {
            for (other, bus) in others.iter().zip(&buses[1..]) {
                let port = other.port().to_string();
                let bus = bus.to_string();
                first.cmd::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus])?;
            }
        }
        cluster.wait_until_ok()?;
        Ok(cluster)
    }

    /// Returns the URLs of all masters.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.0.urls()
    }

    /// Waits until every server reports a healthy cluster and is connected to all others, for
    /// example after a restart. Until then, the servers do not forward published messages.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] after two minutes.
    pub fn wait_until_ok(&self) -> Result<(), ServerError> {
        let known = format!("cluster_known_nodes:{}", self.len());
        let is_ready = |server: &Server| {
            let is_ok = server
                .cmd::<String>(&["CLUSTER", "INFO"])
                .is_ok_and(|info| {
                    let contains =
                        |expected: &str| info.lines().any(|line| line.trim_end() == expected);
                    contains("cluster_state:ok")
                        && contains("cluster_slots_ok:16384")
                        && contains(&known)
                });
            is_ok
                && server
                    .cmd(&["CLUSTER", "NODES"])
                    .is_ok_and(|nodes: String| is_linked(&nodes) && has_all_links(server, &nodes))
        };
        wait::until(self.iter(), "the cluster", || {
            self.iter().all(is_ready).then_some(())
        })
    }

    /// Returns the hash slot for `key`.
    pub fn slot(&self, key: &str) -> Result<u16, ServerError> {
        self[0].cmd(&["CLUSTER", "KEYSLOT", key])
    }

    /// Returns the index of the master that owns `slot`.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::NotConverged`] if no master claims the slot.
    pub fn owner(&self, slot: u16) -> Result<usize, ServerError> {
        wait::until(self.iter(), "the owner of a slot", || {
            self.iter().position(|server| has_slot(server, slot))
        })
    }

    /// Migrates a slot and its keys to the master at index `to`. The keys stay available
    /// throughout.
    pub fn move_slot(&self, slot: u16, to: usize) -> Result<(), ServerError> {
        self.begin_move(slot, to)?;
        self.finish_move(slot, to)
    }

    /// Starts migrating a slot. The old master replies with an `ASK` redirect for keys it doesn't
    /// have.
    pub fn begin_move(&self, slot: u16, to: usize) -> Result<(), ServerError> {
        let source = &self[self.owner(slot)?];
        let target = &self[to];
        let from = id(source)?;
        let into = id(target)?;
        let slot = slot.to_string();
        target.cmd::<()>(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from])?;
        source.cmd::<()>(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &into])
    }

    /// Completes a slot migration by moving the keys and informing every server. From then on, the
    /// old master replies with `MOVED`.
    pub fn finish_move(&self, slot: u16, to: usize) -> Result<(), ServerError> {
        let source = &self[self.owner(slot)?];
        let target = &self[to];
        let slot = slot.to_string();
        let port = target.port().to_string();
        let keys: Vec<String> = source.cmd(&["CLUSTER", "GETKEYSINSLOT", &slot, "10000"])?;
        for key in &keys {
            source.cmd::<()>(&["MIGRATE", "127.0.0.1", &port, key, "0", "5000"])?;
        }
        let id = id(target)?;
        // Update the new master first. Otherwise, a failure midway would leave the slot without an
        // owner.
        for server in [target, source].into_iter().chain(self.iter()) {
            server.cmd::<()>(&["CLUSTER", "SETSLOT", &slot, "NODE", &id])?;
        }
        Ok(())
    }

    /// Starts a replica of a master, and waits until it's ready to take over: it has the data, it
    /// knows the owner of every slot, and all masters know it.
    ///
    /// The replica isn't added to the cluster's slice of servers.
    pub fn add_replica(&self, index: usize, options: &Options) -> Result<Server, ServerError> {
        let (master, (bus, new)) = (&self[index], start_member(options)?);
        for server in [master, &new] {
            // By default, a master delays the sync by five seconds in case more replicas connect.
            server.cmd::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])?;
        }
        let id = id(master)?;
        let port = new.port().to_string();
        let bus = bus.to_string();
        let all = || self.iter().chain([&new]);
        master.cmd::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus])?;
        // This fails until the new server knows the master.
        wait::until(all(), "the new replica's master", || {
            new.cmd::<()>(&["CLUSTER", "REPLICATE", &id]).ok()
        })?;
        // The other masters must know the new server before they can vote for it.
        let line = format!("slave {id}");
        let knows_new = |server: &Server| {
            let nodes = server.cmd::<String>(&["CLUSTER", "NODES"]);
            nodes.is_ok_and(|nodes| {
                nodes.contains(&line) && is_linked(&nodes) && has_all_links(server, &nodes)
            })
        };
        wait::until(all(), "the new server as a replica", || {
            (reports(&new, &REPLICATION, "master_link_status:up") && all().all(knows_new))
                .then_some(())
        })?;
        // Slot ownership spreads over the cluster bus, independently of replication. A replica that
        // is promoted before it knows its master's slots takes over none of them.
        let assigned = format!("cluster_slots_assigned:{SLOTS}");
        wait::until(all(), "the replica's slot map", || {
            reports(&new, &["CLUSTER", "INFO"], &assigned).then_some(())
        })?;
        Ok(new)
    }

    /// Fails a master over to a new server, which takes over its slots and keys. The old master
    /// becomes a replica.
    ///
    /// Returns the new master. The cluster's slice of servers still contains the old one.
    pub fn replace(&self, index: usize) -> Result<Server, ServerError> {
        let (master, new) = (&self[index], self.add_replica(index, &Options::new())?);
        let all = || self.iter().chain([&new]);
        new.cmd::<()>(&["CLUSTER", "FAILOVER"])?;
        let mut started = Instant::now();
        wait::until(all(), "the new master", || {
            // On a loaded machine, the failover can hit its five-second timeout and has to be
            // retried.
            let is_replica = || reports(&new, &REPLICATION, "role:slave");
            if started.elapsed() > Duration::from_secs(6) && is_replica() {
                new.cmd::<()>(&["CLUSTER", "FAILOVER"]).ok()?;
                started = Instant::now();
            }
            let follows = reports(master, &REPLICATION, "master_link_status:up");
            (follows && reports(&new, &REPLICATION, "role:master")).then_some(())
        })?;
        // A newly promoted master rejects clients for a few seconds.
        wait::until(all(), "the cluster with the new master", || {
            let is_ready = |server| reports(server, &["CLUSTER", "INFO"], "cluster_state:ok");
            all().all(is_ready).then_some(())
        })?;
        Ok(new)
    }

    fn assign_slots(&self) -> Result<(), ServerError> {
        for (index, server) in self.iter().enumerate() {
            let first = SLOTS * index / self.len();
            let last = SLOTS * (index + 1) / self.len() - 1;
            let range = [first.to_string(), last.to_string()];
            server.cmd::<()>(&["CLUSTER", "ADDSLOTSRANGE", &range[0], &range[1]])?;
        }
        Ok(())
    }
}

impl Deref for Cluster {
    type Target = [Server];

    fn deref(&self) -> &[Server] {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut [Server] {
        &mut self.0
    }
}

/// Starts a server in cluster mode and returns it along with its cluster bus port.
///
/// The bus port is set explicitly because the default, the server's port plus 10000, may be in use
/// or exceed 65535.
fn start_member(options: &Options) -> Result<(u16, Server), ServerError> {
    let bus = port::free().ok_or_else(port::none_free)?;
    let port = bus.number.to_string();
    let defaults = [
        "--cluster-enabled",
        "yes",
        "--cluster-node-timeout",
        "10000",
        "--cluster-port",
        &port,
    ];
    let mut member = options.clone();
    // Later arguments override earlier ones.
    member.args.splice(..0, defaults.map(String::from));
    let number = bus.number;
    let mut server = member.start()?;
    server.reserved.push(bus);
    Ok((number, server))
}

fn id(server: &Server) -> Result<String, ServerError> {
    server.cmd(&["CLUSTER", "MYID"])
}

fn reports(server: &Server, command: &[&str], expected: &str) -> bool {
    server
        .cmd::<String>(command)
        .is_ok_and(|text| text.contains(expected))
}

/// Returns `true` if this `CLUSTER NODES` output shows every peer as connected.
fn is_linked(nodes: &str) -> bool {
    nodes
        .lines()
        .all(|node| node.split(' ').nth(7) == Some("connected"))
}

/// Returns `true` if `server` has an inbound and an outbound bus link for each peer in `nodes`.
///
/// `CLUSTER NODES` only covers outbound links. If a published message arrives on an inbound link
/// whose peer isn't identified yet, Valkey drops the message and closes the link.
fn has_all_links(server: &Server, nodes: &str) -> bool {
    let peers = nodes.lines().filter(|node| !node.contains("myself"));
    server
        .cmd::<Vec<redis::Value>>(&["CLUSTER", "LINKS"])
        .is_ok_and(|links| links.len() == 2 * peers.count())
}

/// Returns `true` if `server` claims `slot` in its own `CLUSTER NODES` entry.
fn has_slot(server: &Server, slot: u16) -> bool {
    let nodes = server
        .cmd::<String>(&["CLUSTER", "NODES"])
        .unwrap_or_default();
    let own = nodes.lines().find(|line| line.contains("myself"));
    own.into_iter()
        .flat_map(|line| line.split(' ').skip(8))
        .any(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let bounds = (first.parse::<u16>(), last.parse::<u16>());
            matches!(bounds, (Ok(first), Ok(last)) if (first..=last).contains(&slot))
        })
}

const SLOTS: usize = 16_384;
const REPLICATION: [&str; 2] = ["INFO", "replication"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disconnected_master_is_not_ready() {
        let nodes = |state: &str| {
            let one = "07c3 127.0.0.1:1@2 myself,master - 0 0 1 connected 0-8191";
            format!("{one}\n67ed 127.0.0.1:3@4 master - 0 14262 2 {state} 8192-16383\n")
        };
        assert!(is_linked(&nodes("connected")));
        assert!(!is_linked(&nodes("disconnected")));
    }
}
