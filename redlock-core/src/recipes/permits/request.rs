//! What a caller wants, and which callers can be served together.

use std::sync::Arc;

use super::{Demand, Names};
use crate::acquire::Acquisition;

/// What a caller wants.
pub(super) struct Request {
    pub(super) acquisition: Acquisition,
    pub(super) names: Arc<Names>,
    pub(super) demand: Demand,
    /// Whether the user's settings allow a queue on the nodes. The permits never have one.
    pub(super) gate_has_queue: bool,
}

impl Request {
    /// The number of permits that the caller wants.
    pub(super) fn size(&self) -> usize {
        match self.demand {
            Demand::Any(permits) => permits,
            Demand::All => self.names.permits.len(),
        }
    }

    /// Whether guards that were acquired for `other` suit this request, and the other way round.
    /// A guard keeps the settings of its attempt, so these must be equal too.
    pub(super) fn can_use_guards_of(&self, other: &Self) -> bool {
        self.demand == other.demand
            && self.agrees_on_permit_count(other)
            && self
                .acquisition
                .spec
                .has_settings_of(&other.acquisition.spec)
    }

    /// Whether the caller must be the only one that takes permits while it waits. Otherwise,
    /// callers that need only one permit could starve it.
    pub(super) fn closes_gate(&self) -> bool {
        self.demand != Demand::Any(1)
    }

    /// Whether the batch that began with `first` can serve this request. The gate is closed, or
    /// not, when it is acquired for `first`. A later request cannot close it.
    pub(super) fn fits_batch_of(&self, first: &Self) -> bool {
        (first.closes_gate() || !self.closes_gate()) && self.agrees_on_permit_count(first)
    }

    /// Whether both callers have created the semaphore with the same number of permits. If not,
    /// one of them must not get the additional permits of the other.
    pub(super) fn agrees_on_permit_count(&self, other: &Self) -> bool {
        self.names.permits.len() == other.names.permits.len()
    }

    /// Whether two round trips would end before the caller times out.
    pub(super) fn has_time_for_an_attempt(&self) -> bool {
        let nodes = self.acquisition.nodes();
        let answered_by = || nodes.now().after(nodes.rtt.round_trip() * 2);
        self.acquisition
            .deadline()
            .is_none_or(|deadline| answered_by() < deadline)
    }
}
