//! Permit requests, and the rules for which of them can be served together.

use std::sync::Arc;

use super::{Demand, Names};
use crate::acquire::Acquisition;

/// A caller's request for permits.
pub(super) struct Request {
    pub(super) acquisition: Acquisition,
    pub(super) names: Arc<Names>,
    pub(super) demand: Demand,
    /// Whether the user's settings allow a queue on the nodes. The permits never have one.
    pub(super) gate_has_queue: bool,
}

impl Request {
    /// Returns the number of permits requested.
    pub(super) fn size(&self) -> usize {
        match self.demand {
            Demand::Any(permits) => permits,
            Demand::All => self.names.count,
        }
    }

    /// Returns `true` if guards acquired for the two requests are interchangeable. A guard keeps
    /// the settings it was acquired with, so those must match too.
    pub(super) fn is_interchangeable_with(&self, other: &Self) -> bool {
        self.demand == other.demand
            && self.has_same_permit_count(other)
            && self
                .acquisition
                .spec
                .has_same_settings(&other.acquisition.spec)
    }

    /// Returns `true` if other callers must be kept from taking permits while this one waits.
    /// Otherwise, single-permit callers could starve it.
    pub(super) fn closes_gate(&self) -> bool {
        self.demand != Demand::Any(1)
    }

    /// Returns `true` if this request can join the batch started by `first`. Whether the gate is
    /// closed is decided when it is acquired for `first`, so a later request can't close it.
    pub(super) fn can_join_batch(&self, first: &Self) -> bool {
        (first.closes_gate() || !self.closes_gate()) && self.has_same_permit_count(first)
    }

    /// Returns `true` if both callers created the semaphore with the same number of permits. A
    /// caller with a lower limit must not be given one of the other's extra permits.
    pub(super) fn has_same_permit_count(&self, other: &Self) -> bool {
        self.names.count == other.names.count
    }

    /// Returns `true` if there is time for two round trips before the caller's deadline.
    pub(super) fn has_time_for_attempt(&self) -> bool {
        let nodes = self.acquisition.nodes();
        let response_at = || nodes.now().saturating_add(nodes.rtt.round_trip() * 2);
        self.acquisition
            .deadline()
            .is_none_or(|deadline| response_at() < deadline)
    }
}
