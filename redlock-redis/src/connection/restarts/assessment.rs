//! Decides what a handshake means for holders and for new grants. This is pure logic.

use std::time::Duration;

use redlock_core::ServerId;

use super::HEAD_START;
use crate::{
    adapter::cluster::Slots,
    connection::server_info::{Identity, ServerInfo},
};

/// What the earlier handshakes have shown about a master.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownMaster {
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
    let mut assessment = Assessment::default();
    let mut unmatched = Vec::from_iter(0..known.len());
    for (slots, identity) in &server.masters {
        // Resharding changes a master's slots, and a restart changes its ID.
        let is_same = |index: &usize| {
            let master = &known[*index];
            master.slots == *slots || identity.id().is_some_and(|id| master.id == Some(id))
        };
        let position = unmatched.iter().position(is_same);
        let previous = position.map(|at| unmatched.swap_remove(at));
        let was_known = previous.is_some();
        let known_id = previous.and_then(|index| known[index].id);
        let (may_have_changed, pause) = match *identity {
            Identity::Known { id, .. } if known_id == Some(id) => (false, Duration::ZERO),
            // A promoted replica, or a server that took a while to load its data, has been
            // running for longer than holders have been able to use it.
            Identity::Known { .. } if was_known || had_outage => (true, HEAD_START),
            Identity::Known { min_age, .. } => (true, HEAD_START.saturating_sub(min_age)),
            // Any new connection may lead to a new process, but most don't.
            Identity::Anonymous if server.is_repeat => (false, Duration::ZERO),
            Identity::Anonymous if had_outage => (true, HEAD_START),
            Identity::Anonymous => (true, Duration::ZERO),
            Identity::Unavailable => (false, Duration::ZERO),
        };
        assessment.needs_check |= was_known && may_have_changed;
        assessment.has_restarted |= was_known && !pause.is_zero();
        let master = KnownMaster {
            slots: slots.clone(),
            id: identity.id().or(known_id),
        };
        assessment.verdicts.push(Verdict {
            master,
            previous,
            pause,
        });
    }
    assessment
}
