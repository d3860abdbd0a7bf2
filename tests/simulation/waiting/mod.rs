//! Tasks and processes that wait for a lock.

mod mixed_clients;
mod outages;
mod per_key;
mod queue;
mod timeout_errors;
mod turns;
pub(crate) mod wakeups;
