//! Semaphores and reader-writer locks.

mod abandoned_waits;
mod capacity;
mod distant_writer;
mod gate;
mod polling;
mod stalls;
mod utilisation;
mod voting;
