//! Verifies the safety and liveness of semaphores and reader-writer locks in the simulator.

mod abandoned_waits;
mod capacity;
mod concurrent_tries;
mod gate;
mod high_latency_writer;
mod polling;
mod stalls;
mod utilization;
mod voting;
