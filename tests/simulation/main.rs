//! Deterministic simulation tests, which verify the library against in-memory nodes with virtual
//! time, an unreliable network, and injected node and client faults.
//!
//! Each run depends only on its seed. Tests run a few seeds by default, which you can override
//! with environment variables:
//!
//! * `SIM_SEEDS=gate` runs enough seeds to catch every mutant in the core, with a margin.
//! * `SIM_SEEDS=all` runs up to 100,000 seeds, depending on the test. Use the `verify` profile.
//! * `SIM_SEEDS=n` runs `n` seeds.
//! * `SEED=n` runs one seed and prints its log.
//!
//! | Module | Covers |
//! |---|---|
//! | `example` | the smallest scenario: start here |
//! | `harness` | the driver, the recorder, shared fixtures and fault injection |
//! | `fault_matrix` | every usage pattern under every routine fault |
//! | `operations` | random lock operations under random faults, and cancel safety |
//! | `holding` | renewal, expiry and lock loss |
//! | `waiting` | notifications, the queue and fairness |
//! | `multi_lock` | locking multiple resources together |
//! | `parked_waiters` | crowds of multi-resource waiters |
//! | `permits` | semaphores and reader-writer locks |
//! | `jobs` | periods and windows of scheduled jobs |
//! | `schedules` | recurring jobs through deploys, failures, outages and clock changes |
//! | `fencing` | fencing tokens without timing assumptions |
//! | `quarantine` | node restarts with data loss |
//! | `redis` | the real Redis node, against fake servers that restart and fail over |
//! | `overload` | load that exceeds capacity |
//! | `rollouts` | changes to the node list |
//! | `determinism` | reproducing a run from its seed |

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod determinism;
mod example;
mod fault_matrix;
mod fencing;
mod harness;
mod holding;
mod jobs;
mod multi_lock;
mod operations;
mod overload;
mod parked_waiters;
mod permits;
mod quarantine;
mod redis;
mod rollouts;
mod schedules;
mod waiting;

#[test]
#[ignore = "prints the properties that deliberate bugs must violate"]
fn print_properties() {
    for (name, _) in holding::properties::PROPERTIES {
        println!("property: {name}");
    }
}
