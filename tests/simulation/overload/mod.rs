//! More calls than the lock or the nodes can serve.

mod distance;
mod many_locks;
mod one_lock;
mod slow_store;
