//! Tasks and processes that wait for a lock.

pub(crate) mod mixed_clients;
pub(crate) mod queue;
pub(crate) mod timeout_errors;
pub(crate) mod turns;
pub(crate) mod wakeups;
