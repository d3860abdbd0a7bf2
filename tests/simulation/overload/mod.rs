//! More calls than the lock or the nodes can serve.

mod high_latency;
mod late_renewals;
mod many_locks;
mod one_lock;
mod slow_backend;
