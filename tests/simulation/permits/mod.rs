//! Semaphores and reader-writer locks.

mod abandoned_waits;
mod capacity;
mod gate;
mod high_latency_writer;
mod polling;
mod stalls;
mod utilization;
mod voting;
