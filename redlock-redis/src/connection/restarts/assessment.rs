//! Decides what a handshake means for holders and for new grants. This is pure logic.

use std::time::Duration;

use redlock_core::ServerId;

use super::HEAD_START;
use crate::{
    adapter::{Address, cluster::Slots},
    connection::server_info::{Identity, MasterInfo, ServerInfo},
};

/// What the earlier handshakes have shown about a master.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownMaster {
    pub(super) address: Option<Address>,
    pub(super) slots: Slots,
    /// The last process to identify itself.
    pub(super) id: Option<ServerId>,
}

#[derive(Debug, Default)]
pub(super) struct Assessment {
    /// One verdict for each master in the handshake.
    pub(super) verdicts: Vec<Verdict>,
    /// Whether holders have to check their locks.
    pub(super) needs_check: bool,
    /// Whether to report a restart.
    pub(super) has_restarted: bool,
}

#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) master: KnownMaster,
    /// The index of the known master that this one is, or has replaced.
    pub(super) previous: Option<usize>,
    /// How long the master must not grant locks.
    pub(super) pause: Duration,
}

/// Compares a handshake with the `known` masters. `had_outage` says whether connecting has failed
/// since the last one.
pub(super) fn assess(known: &[KnownMaster], server: &ServerInfo, had_outage: bool) -> Assessment {
    let predecessors = find_predecessors(known, &server.masters);
    // If its address and slots have both changed, a successor looks like an additional master,
    // except that another one has vanished.
    let pairs = server.masters.iter().zip(&predecessors);
    let survivors = pairs.filter(|(new, old)| old.is_some_and(|old| known[old].may_be(new)));
    let has_vanished = survivors.count() < known.len();
    let is_any_hung = server
        .identities()
        .any(|it| matches!(it, Identity::Unresponsive));
    let head_start = if is_any_hung {
        LONG_HEAD_START
    } else {
        HEAD_START
    };
    let mut assessment = Assessment::default();
    for (master, previous) in server.masters.iter().zip(predecessors) {
        let known_id = previous.and_then(|index| known[index].id);
        let id = master.identity.id().or(known_id);
        let is_successor = match previous {
            Some(index) => !known[index].may_be(master),
            None => has_vanished,
        };
        // A promoted replica, or a server that took a while to load its data, has been running for
        // longer than holders have been able to use it. Its age only counts if nothing hints at
        // that.
        let pause = |min_age, is_suspect| {
            let least = if is_suspect {
                HEAD_START
            } else {
                Duration::ZERO
            };
            Some(head_start.saturating_sub(min_age).max(least))
        };
        let was_known = previous.is_some() || is_successor;
        // This is `None` unless the master may be a new process.
        let pause = match master.identity {
            Identity::Known { .. } if id == known_id => None,
            Identity::Known { min_age, .. } => pause(min_age, was_known || had_outage),
            // Any new connection may lead to a new process, but most don't.
            Identity::Anonymous { .. } if server.is_repeat && !is_successor => None,
            Identity::Anonymous { min_age } => pause(min_age, is_successor || had_outage),
            Identity::Unavailable | Identity::Unresponsive => None,
        };
        assessment.needs_check |= was_known && pause.is_some();
        let pause = pause.unwrap_or_default();
        // Without an ID, a pause is the best evidence of a restart.
        let is_presumed = was_known && master.identity.id().is_none() && !pause.is_zero();
        assessment.has_restarted |= is_successor || is_presumed;
        let master = KnownMaster {
            address: master.address.clone(),
            slots: master.slots.clone(),
            id,
        };
        assessment.verdicts.push(Verdict {
            master,
            previous,
            pause,
        });
    }
    assessment
}

impl KnownMaster {
    /// Returns `true` unless the two have identified themselves as different processes.
    fn may_be(&self, master: &MasterInfo) -> bool {
        let ids = self.id.zip(master.identity.id());
        ids.is_none_or(|(old, new)| old == new)
    }
}

/// Pairs each master with the index of a different known one, if there is any.
///
/// A restart changes a master's ID, a failover also changes its address, and resharding changes its
/// slots, so try them in that order.
fn find_predecessors(known: &[KnownMaster], masters: &[MasterInfo]) -> Vec<Option<usize>> {
    let criteria: [fn(&KnownMaster, &MasterInfo) -> bool; 3] = [
        |old, new| old.id.is_some() && old.id == new.identity.id(),
        |old, new| old.address == new.address,
        |old, new| old.slots == new.slots,
    ];
    let mut unmatched = Vec::from_iter(0..known.len());
    let mut predecessors = vec![None; masters.len()];
    for is_match in criteria {
        for (master, predecessor) in masters.iter().zip(&mut predecessors) {
            *predecessor = predecessor.or_else(|| {
                let at = unmatched
                    .iter()
                    .position(|it| is_match(&known[*it], master))?;
                Some(unmatched.swap_remove(at))
            });
        }
    }
    predecessors
}

/// The head start while another master of the cluster is unresponsive. A holder's client library
/// then spends up to seven seconds reloading the slot map, and sends nothing else.
const LONG_HEAD_START: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests;
