//! The cases in which the head start doesn't prevent two holders, as conditions on a run.
//!
//! Each one quotes its entry in `docs/guarantees.md`. The other entries describe things that the
//! simulation doesn't have.

use std::time::Duration;

use redlock_core::RestartPolicy;

use super::{
    checks::{Hold, ProcessRecord},
    history::{Condition, Replacement},
    world::{Topology, World},
};
use crate::harness::MS;

#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    HolderCutOff,
    AcquisitionInProgress,
    QuickTakeover,
    InfoDenied,
    ConnectedWithoutInfo,
    NoRunId,
    FirstConnection,
    Resharding,
}

impl Limit {
    pub(super) const ALL: [Self; 8] = [
        Self::HolderCutOff,
        Self::AcquisitionInProgress,
        Self::QuickTakeover,
        Self::InfoDenied,
        Self::ConnectedWithoutInfo,
        Self::NoRunId,
        Self::FirstConnection,
        Self::Resharding,
    ];

    pub(super) const fn wording(self) -> &'static str {
        match self {
            Self::HolderCutOff => "The holder is frozen, or can't reach",
            Self::AcquisitionInProgress => "The lock was still being acquired",
            Self::QuickTakeover => "takes over within a quarter of a second",
            Self::InfoDenied => "The server rejects `INFO`",
            Self::ConnectedWithoutInfo => "A client connected while `INFO` was rejected",
            Self::NoRunId => "The server reports no `run_id`",
            Self::FirstConnection => "A client's first connection",
            Self::Resharding => "The lock's hash slot is being migrated",
        }
    }

    /// Returns the limit that allows `rival` to overlap with `holder` until now. The holder must
    /// have lost a key.
    pub(super) fn find(world: &World, holder: &Hold, rival: &Hold) -> Option<Self> {
        let replacements = world.history.replacements.iter();
        let mut causes = replacements.filter(|it| it.lost_tokens.contains(&holder.token));
        causes.find_map(|cause| {
            let applies = |limit: &Self| limit.applies(world, cause, holder, rival);
            Self::ALL.into_iter().find(applies)
        })
    }

    fn applies(self, world: &World, cause: &Replacement, holder: &Hold, rival: &Hold) -> bool {
        let Replacement { server, outage, .. } = cause;
        let history = &world.history;
        let holding = &world.ledger.processes[holder.process];
        let contending = &world.ledger.processes[rival.process];
        let lifetimes = holding.started_at.min(contending.started_at)..world.now();
        let overlap_start = holder.acquired_at.max(rival.acquired_at);
        let noticed_by = overlap_start + MAX_QUICK_OVERLAP;
        let is_quick =
            world.topology.keeps_connections() && rival.grant.at <= outage.start + 250 * MS;
        match self {
            Self::HolderCutOff => {
                let head_start = outage.end..outage.end + RestartPolicy::HEAD_START;
                let is_cut_off =
                    |server| history.outage(holding.host, server, &head_start).is_some();
                let voters = world.voters(holder.resources.first().as_str());
                let unreachable = voters.filter(|server| is_cut_off(*server)).count();
                is_cut_off(*server) || unreachable > world.topology.nodes() / 2
            }
            Self::AcquisitionInProgress => holder.acquired_at > outage.start,
            Self::QuickTakeover => {
                let is_announced = world.topology == Topology::Cluster || world.poses_as_cluster;
                let was_waiting = rival.grant.follows_refusal && contending.tasks == 1;
                is_quick && !(is_announced && was_waiting) && world.now() <= noticed_by
            }
            Self::InfoDenied => {
                // A denial also keeps the holder from noticing a quick takeover.
                let span = outage.start..world.now().min(noticed_by);
                history.had(Condition::DeniesInfo(*server), &span)
            }
            Self::ConnectedWithoutInfo => {
                // Both have a lock, so both have completed a handshake.
                let is_blind = |process: &ProcessRecord| {
                    process
                        .contacts
                        .get(server)
                        .is_none_or(|at| *at > overlap_start)
                };
                world.topology == Topology::Proxy && (is_blind(holding) || is_blind(contending))
            }
            Self::NoRunId => {
                let mut refusals = contending.refused_connections.iter();
                world.topology == Topology::NoRunId
                    && cause.looks_older
                    && !refusals.any(|at| outage.contains(at))
            }
            Self::FirstConnection => {
                let contact = contending.contacts.get(server);
                cause.looks_older && contact.is_none_or(|at| *at >= outage.start)
            }
            Self::Resharding => {
                let key = holder.resources.first().as_str();
                let is_migration =
                    |(it, _): &(Condition, _)| matches!(it, Condition::Migrating { .. });
                let has_other_locks = holding.tasks > 1 || contending.tasks > 1;
                world.was_migrating(key, &(outage.start..world.now()))
                    || is_quick && world.was_migrating(key, &lifetimes)
                    || has_other_locks && history.during(&lifetimes).any(is_migration)
            }
        }
    }
}

/// How long after a quick takeover a holder may overlap with its rival.
const MAX_QUICK_OVERLAP: Duration = Duration::from_millis(300);
