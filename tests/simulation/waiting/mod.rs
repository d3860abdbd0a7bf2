//! Tasks and processes that wait for a lock.

mod fairness;
mod mixed_clients;
mod outages;
mod per_key;
mod queue;
mod timeout_errors;
pub(crate) mod wakeups;
