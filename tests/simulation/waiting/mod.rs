//! Verifies fairness, wakeups and timeouts for tasks and processes waiting on a lock in the
//! simulator.

mod fairness;
mod mixed_clients;
mod outages;
mod per_key;
mod queue;
mod timeout_errors;
pub(crate) mod wakeups;
