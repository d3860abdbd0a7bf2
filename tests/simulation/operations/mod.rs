//! All operations of a plain lock in a random order, with all faults.

pub(crate) mod cancellation;
pub(crate) mod expect;
pub(crate) mod guard_usage;
pub(crate) mod invariants;
pub(crate) mod latency;
pub(crate) mod run;
pub(crate) mod token_log;
pub(crate) mod tracked_hold;
pub(crate) mod workload;
