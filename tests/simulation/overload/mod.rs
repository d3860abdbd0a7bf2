//! More calls than the lock or the nodes can serve.

pub(crate) mod many_locks;
pub(crate) mod one_lock;
