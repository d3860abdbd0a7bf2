//! More calls than the lock or the nodes can serve.

mod distance;
mod late_renewals;
mod many_locks;
mod one_lock;
mod slow_store;
