//! Draws a few faults that start in quick succession, so that they often overlap.

use std::{collections::BTreeMap, mem, time::Duration};

use redlock_records::rules::State;

use super::{
    history::{Condition, Replacement},
    process::HOSTS,
    world::{RANGES, START, SharedWorld, Topology, World, range_of},
};
use crate::harness::{MS, SECOND, index, up_to};

/// Schedules the faults of a run, and returns a time by which all of them have ended.
/// In a cluster, most of them strike the master of `key`.
pub(super) fn schedule(world: &SharedWorld, key: &'static str) -> Duration {
    let random = world.random();
    // The checks for false alarms need runs in which no server is replaced.
    let replaces_servers = random.chance(0.8);
    let mut start = START + SECOND;
    let mut calm_at = start;
    // Links that are cut from the outset put the first locks on a bare majority.
    let nodes = world.topology.nodes();
    for _ in 0..index(random, HOSTS * (nodes / 2) + 1) {
        let host = index(random, HOSTS);
        let server = index(random, nodes);
        let duration = random.between(2 * SECOND, 8 * SECOND);
        world
            .lock()
            .impose(Condition::Cut { host, server }, duration);
        calm_at = calm_at.max(START + duration);
    }
    for _ in 0..1 + up_to(random, 4) {
        start += random.between(Duration::ZERO, 2 * SECOND);
        let is_replacement = replaces_servers && random.chance(0.5);
        let max = match is_replacement {
            true => [MS, 200 * MS, SECOND, 3 * SECOND],
            false => [SECOND, 4 * SECOND, 8 * SECOND, 8 * SECOND],
        };
        let duration = random.between(Duration::ZERO, max[index(random, max.len())]);
        calm_at = calm_at.max(start + duration + STARTUP_DELAY);
        let world = world.clone();
        tokio::spawn(async move {
            world.sleep_until(start).await;
            let server = world.lock().draw_server(key);
            if is_replacement {
                world.lock().replace_server(server, duration);
                world.server_ended.notify_waiters();
            } else {
                disrupt(&world, server, duration).await;
            }
        });
    }
    calm_at
}

/// Injects a fault that loses no data.
async fn disrupt(shared: &SharedWorld, server: usize, duration: Duration) {
    let random = shared.random();
    let host = index(random, HOSTS);
    let kinds = match shared.topology {
        Topology::Cluster => 12,
        _ => 6,
    };
    let condition = match index(random, kinds) {
        0 => Condition::Frozen(host),
        1 => Condition::Stalled(server),
        2 => Condition::DeniesInfo(server),
        3..6 => Condition::Cut { host, server },
        6..8 => return migrate(shared, server, duration).await,
        _ => return migrate(shared, server, MS).await,
    };
    shared.lock().impose(condition, duration);
}

/// Moves a range of hash slots to the server `to`, which becomes a master if it wasn't one.
async fn migrate(shared: &SharedWorld, to: usize, duration: Duration) {
    let range = index(shared.random(), RANGES);
    let duration = whole_millis(duration);
    {
        let mut world = shared.lock();
        if !world.can_migrate(range, to) {
            return;
        }
        // Keep redirecting until after the new owner has been recorded.
        world.impose(Condition::Migrating { range, to }, duration + MS);
        if world.random().chance(0.5) {
            world.move_keys(range, to);
        }
    }
    shared.sleep_until(shared.now() + duration).await;
    let mut world = shared.lock();
    world.move_keys(range, to);
    world.owners[range] = to;
}

impl World {
    fn draw_server(&self, key: &str) -> usize {
        match self.topology {
            Topology::Cluster if self.random().chance(0.6) => self.owners[range_of(key)],
            _ => index(self.random(), self.servers.len()),
        }
    }

    fn impose(&mut self, condition: Condition, duration: Duration) {
        self.log(format_args!("{condition:?} for {duration:?}"));
        let now = self.now();
        self.history
            .add(condition, now..now + whole_millis(duration));
    }

    /// Only one range moves at a time, between healthy servers, and never a master's last one.
    fn can_migrate(&self, range: usize, to: usize) -> bool {
        let from = self.owners[range];
        let now = self.now();
        let is_obstacle = |(condition, _): &(Condition, _)| match *condition {
            Condition::Migrating { .. } => true,
            Condition::Down(server) | Condition::Starting(server) => [from, to].contains(&server),
            _ => false,
        };
        let ranges = self.owners.iter().filter(|owner| **owner == from).count();
        from != to && ranges > 1 && !self.history.during(&(now - MS..now)).any(is_obstacle)
    }

    fn move_keys(&mut self, range: usize, to: usize) {
        let now = self.now();
        let from = &mut self.servers[self.owners[range]];
        let is_moved = |key: &&String| range_of(key) == range && from.has_key(key, now);
        let names: Vec<_> = from.keys.keys().filter(is_moved).cloned().collect();
        let remove = |name| from.keys.remove_entry(name);
        let moved: Vec<_> = names.iter().filter_map(remove).collect();
        self.servers[to].keys.extend(moved);
    }

    /// Restarts a server or promotes its replica, with an outage of about `downtime`.
    fn replace_server(&mut self, server: usize, downtime: Duration) {
        let now = self.now();
        let random = self.random();
        let unavailable = [Condition::Down(server), Condition::Starting(server)];
        if self.history.end_of(&unavailable, now).is_some() {
            return;
        }
        let up_at = now + whole_millis(downtime);
        let is_promotion = random.chance(0.4);
        let is_loading = !is_promotion && random.chance(0.2);
        // The probability that each lock survives.
        let survival = match is_promotion || is_loading {
            true => [0.0, 0.5, 1.0][index(random, 3)],
            false => [0.0, 0.0, 0.0, 1.0][index(random, 4)],
        };
        let startup = match self.topology {
            _ if is_promotion => Duration::ZERO,
            Topology::Cluster => STARTUP_DELAY,
            _ if is_loading => whole_millis(random.between(MS, STARTUP_DELAY)),
            _ => Duration::ZERO,
        };
        let port = self.servers[server].port;
        let new = match is_promotion {
            true => self.new_server(port + 10, Duration::ZERO),
            false => self.new_server(port, up_at),
        };
        let old = mem::replace(&mut self.servers[server], new);
        // The keys of a set share their fate, because one script wrote them.
        let mut fates = BTreeMap::new();
        let survives = |(_, state): &(_, State)| {
            let token = state.holder().map(|token| token.as_bytes().to_vec());
            *fates
                .entry(token)
                .or_insert_with(|| self.random().chance(survival))
        };
        let (kept, lost): (_, BTreeMap<_, _>) = old.keys.into_iter().partition(survives);
        self.servers[server].keys = kept;
        let lost_tokens = lost.values().filter_map(|state| state.holder().cloned());
        let replacement = Replacement {
            server,
            outage: now..up_at + startup,
            looks_older: is_promotion || is_loading && self.topology != Topology::Cluster,
            lost_tokens: lost_tokens.collect(),
        };
        self.log(format_args!("{replacement:?}"));
        self.history.add(Condition::Down(server), now..up_at);
        self.history
            .add(Condition::Starting(server), up_at..up_at + startup);
        self.history.replacements.push(replacement);
    }
}

/// Rounds down to the resolution of Tokio's timers.
fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(duration.as_millis().try_into().unwrap())
}

/// How long a cluster's master rejects requests after it starts. Loading takes at most as long.
const STARTUP_DELAY: Duration = Duration::from_secs(2);
