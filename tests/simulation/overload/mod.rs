//! Verifies in the simulator how clients behave when the load exceeds what a lock or its nodes can
//! serve.

mod backlog;
mod contended;
mod high_latency;
mod late_renewals;
mod slow_backend;
mod uncontended;
