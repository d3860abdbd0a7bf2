//! Semaphores and reader-writer locks.

pub(crate) mod abandoned_waits;
pub(crate) mod capacity;
pub(crate) mod gate;
pub(crate) mod utilisation;
