//! Fault injection for the fencing tests, including arbitrary clock jumps and key eviction.

use std::time::Duration;

use redlock_core::{Fence, Moment, Token, Ttl};
use redlock_testkit::{MemoryNode, NodeExt, SimClient, SimCluster, SimRandom, SimRuntime};

use super::{FenceCounters, MS, protected_resource::named};
use crate::harness::index;

/// Schedules node and client faults.
pub(super) fn schedule(
    sim: &SimRuntime,
    cluster: &SimCluster,
    clients: &[SimClient],
    ttl: Duration,
    counters: FenceCounters,
) {
    let random = sim.random();
    for _ in 0..random.below(20) {
        let start = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, ttl * 15));
        let duration = random.between(Duration::ZERO, ttl * 2);
        let node = cluster.nodes()[index(random, cluster.nodes().len())].clone();
        let client = clients[index(random, clients.len())].clone();
        let jump = clock_jump(random, ttl);
        let rate = clock_rate(random);
        let end = start.saturating_add(duration);
        match random.below(9) {
            0 => sim.at(start, move || node.step_clock_forward(jump)),
            1 => sim.at(start, move || node.step_clock_back(jump)),
            2 => sim.at(start, move || node.set_clock_rate(rate)),
            3 => schedule_outage(
                sim,
                node,
                (start, MemoryNode::crash),
                (end, MemoryNode::restart),
            ),
            4 => schedule_outage(
                sim,
                node,
                (start, MemoryNode::hang),
                (end, MemoryNode::resume),
            ),
            5 => sim.at(start, move || node.evict(&named("r"))),
            6 => sim.at(start, move || client.freeze(duration)),
            7 => sim.at(start, move || client.step_clock_forward(duration)),
            _ => sim.at(start, move || client.set_clock_rate(rate)),
        }
    }
    if counters == FenceCounters::Lost {
        for _ in 0..4 {
            let start = sim
                .now()
                .saturating_add(random.between(Duration::ZERO, ttl * 15));
            let node = cluster.nodes()[index(random, cluster.nodes().len())].clone();
            sim.at(start, move || {
                node.step_clock_back(MS * 1000 * 3600);
                node.clear_counter(&named("r"));
            });
        }
    }
}

/// Moves the fence counters an hour ahead of the clocks. From then on they increment by one, so an
/// advancing clock can't mask a bug that gives two holders the same token.
pub(super) fn advance_counters_past_clocks(sim: &SimRuntime, cluster: &SimCluster) {
    let (name, token) = (named("r"), Token::from_bytes("earlier").unwrap());
    for node in cluster.nodes() {
        node.step_clock_forward(DAY / 24);
        let acquire = node.acquire_fenced(&name, &token, Ttl::MAX, Fence::default());
        sim.block_on(acquire).unwrap();
        node.evict(&name);
        node.step_clock_back(DAY / 24);
    }
}

/// Schedules frequent key evictions, which mimic forward clock jumps.
pub(super) fn schedule_evictions(sim: &SimRuntime, cluster: &SimCluster, ttl: Duration) {
    let random = sim.random();
    for _ in 0..400 {
        let node = cluster.nodes()[index(random, cluster.nodes().len())].clone();
        let at = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, ttl * 15));
        sim.at(at, move || node.evict(&named("r")));
    }
}

/// A node state change and the time to apply it.
type Change = (Moment, fn(&MemoryNode));

fn schedule_outage(sim: &SimRuntime, node: MemoryNode, begin: Change, end: Change) {
    let failed = node.clone();
    sim.at(begin.0, move || begin.1(&node));
    sim.at(end.0, move || end.1(&failed));
}

/// Draws a clock jump. It's usually a few TTLs, but occasionally so large that the node considers
/// other nodes' fencing tokens implausible.
fn clock_jump(random: &SimRandom, ttl: Duration) -> Duration {
    if random.chance(0.1) {
        DAY * 2
    } else {
        random.between(Duration::ZERO, ttl * 3)
    }
}

fn clock_rate(random: &SimRandom) -> f64 {
    random.between(MS * 300, MS * 3000).as_secs_f64()
}

const DAY: Duration = Duration::from_secs(24 * 3600);
