//! The lock in a simulation: virtual time, an unreliable network, and nodes and clients that fail.
//!
//! Each run depends only on its seed. By default, a test runs a few seeds. These variables change
//! that:
//!
//! * `SIM_SEEDS=gate` runs enough seeds to catch every mutant, with a margin.
//! * `SIM_SEEDS=all` runs up to 100,000 seeds, depending on the test. Use the profile `verify`.
//! * `SIM_SEEDS=n` runs `n` seeds.
//! * `SEED=n` runs one seed and prints its log.
//!
//! | module | subject |
//! |---|---|
//! | `example` | the smallest scenario: start here |
//! | `harness` | the driver, the recorder, and shared nodes and faults |
//! | `fault_matrix` | every way to use the library, with every ordinary event |
//! | `operations` | all operations of a plain lock, with all faults |
//! | `holding` | renewal, and the ways in which a held lock ends |
//! | `waiting` | notifications, the queue and fairness |
//! | `multi_lock` | several resources in one lock |
//! | `permits` | semaphores and reader-writer locks |
//! | `jobs` | periods and windows of scheduled jobs |
//! | `fencing` | fencing tokens without assumptions about time |
//! | `quarantine` | nodes that restart without their data |
//! | `overload` | more calls than can be served |
//! | `rollouts` | changes to the list of nodes |
//! | `determinism` | a seed always gives the same run |

#![expect(clippy::unwrap_used, reason = "a panic in a test is its failure")]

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
mod permits;
mod quarantine;
mod rollouts;
mod waiting;

#[test]
#[ignore = "prints the properties that deliberate bugs must violate"]
fn print_properties() {
    for (name, _) in holding::properties::PROPERTIES {
        println!("property: {name}");
    }
}
