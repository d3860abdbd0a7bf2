//! Tasks and processes that wait for a lock.

mod mixed_clients;
mod outages;
mod queue;
mod timeout_errors;
mod turns;
pub(crate) mod wakeups;
