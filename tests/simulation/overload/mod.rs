//! Verifies in the simulator how clients behave when the load exceeds what a lock or its nodes can
//! serve.

mod high_latency;
mod late_renewals;
mod many_locks;
mod one_lock;
mod slow_backend;
