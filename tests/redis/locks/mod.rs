//! Verifies locks and recipes end to end against real Redis servers, both healthy and failing.

mod bare_quorum;
mod blocking;
mod caching;
mod fences;
mod history;
mod holding;
mod keys;
pub(crate) mod libraries;
mod misconfigured;
mod multi_lock;
mod other_clients;
mod outages;
mod process_exit;
mod queue;
mod recipes;
mod requests;
mod restarts;
mod single_faults;
mod soak;
pub(crate) mod support;
