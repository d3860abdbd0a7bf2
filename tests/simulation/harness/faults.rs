//! Node and client fault injection. Network faults are configured separately.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redlock_core::Moment;
use redlock_testkit::{SimClient, SimCluster, SimLink, SimRuntime};

use super::{BrokenAssumption, Settings, index};

/// The intervals during which each client was frozen, which don't count toward time limits.
#[derive(Clone, Default)]
pub(crate) struct FreezeLog(Arc<Mutex<Vec<(usize, Moment, Moment)>>>);

impl FreezeLog {
    /// Returns how long a client was frozen between `from` and `to`.
    pub(crate) fn frozen(&self, client: usize, from: Moment, to: Moment) -> Duration {
        let freezes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let overlap = |&(frozen, start, end): &(usize, Moment, Moment)| {
            if frozen == client {
                end.min(to).duration_since(start.max(from))
            } else {
                Duration::ZERO
            }
        };
        freezes.iter().map(overlap).sum()
    }

    fn add(&self, client: usize, start: Moment, end: Moment) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((client, start, end));
    }
}

/// Schedules a run's faults. No new fault starts once `stopped` is set.
pub(crate) fn schedule(
    sim: &SimRuntime,
    settings: &Settings,
    cluster: &SimCluster,
    clients: &[(SimClient, Vec<SimLink>)],
    stopped: &Arc<AtomicBool>,
) -> FreezeLog {
    let freezes = FreezeLog::default();
    let random = sim.random();
    let at = |moment, fault: Box<dyn FnOnce() + Send>| {
        let stopped = Arc::clone(stopped);
        sim.at(moment, move || {
            if !stopped.load(Ordering::Relaxed) {
                fault();
            }
        });
    };
    for _ in 0..settings.faults {
        let start = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, settings.horizon));
        let duration = random.between(Duration::ZERO, settings.ttl);
        let end = start.saturating_add(duration);
        let node = cluster.nodes()[index(random, settings.nodes)].clone();
        let number = index(random, settings.clients);
        let (client, links) = clients[number].clone();
        match random.below(4) {
            0 if settings.crashes => {
                let crashed = node.clone();
                at(start, Box::new(move || node.crash()));
                sim.at(end, move || crashed.restart());
            }
            1 => {
                let hung = node.clone();
                at(start, Box::new(move || node.hang()));
                // Keep the hang short, or all queued requests would be obsolete when the node
                // resumes.
                sim.at(start.saturating_add(duration / 2), move || hung.resume());
            }
            2 if !settings.calls_return() => {
                let link = links[index(random, settings.nodes)].clone();
                let broken = link.clone();
                at(start, Box::new(move || link.partition()));
                sim.at(end, move || broken.heal());
            }
            _ => {
                let freezes = freezes.clone();
                let sim = sim.clone();
                let freeze = move || {
                    // This can run later than `start` if another client stalled.
                    freezes.add(number, sim.now(), sim.now().saturating_add(duration));
                    client.freeze(duration);
                };
                at(start, Box::new(freeze));
            }
        }
    }
    if let Some(broken) = settings.broken {
        break_assumption(sim, settings, cluster, broken);
    }
    freezes
}

fn break_assumption(
    sim: &SimRuntime,
    settings: &Settings,
    cluster: &SimCluster,
    broken: BrokenAssumption,
) {
    let random = sim.random();
    for _ in 0..3 {
        let at = sim
            .now()
            .saturating_add(random.between(Duration::ZERO, settings.horizon));
        let nodes = cluster.nodes().to_vec();
        let ttl = settings.ttl;
        sim.at(at, move || {
            for node in nodes {
                match broken {
                    BrokenAssumption::ClockJump => node.step_clock_forward(ttl),
                    BrokenAssumption::DataLoss => {
                        node.crash_with_data_loss();
                        node.restart();
                    }
                    BrokenAssumption::ExcessiveDrift => node.set_clock_rate(1.3),
                    // Nothing to schedule: the links are already set up to refuse releases.
                    BrokenAssumption::IgnoredRelease => {}
                }
            }
        });
    }
}
