//! Verifies locks and recipes end to end against real Redis servers, both healthy and failing.

mod bare_quorum;
mod blocking;
mod caching;
mod fairness;
mod fencing;
mod head_start;
mod history;
mod interop;
mod keys;
pub(crate) mod libraries;
mod misconfigured;
mod multi_lock;
mod outages;
mod process_exit;
mod recipes;
mod renewal;
mod renewal_load;
mod requests;
mod restarts;
mod single_faults;
mod soak;
pub(crate) mod support;
