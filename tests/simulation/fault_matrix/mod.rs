//! Verifies every usage pattern against every routine fault in the simulator.
//!
//! These tests use the public API with default settings and check only user-visible behavior. Add a
//! [`Usage`] to cover a new recipe, or an [`Event`] to cover a new fault. Even seeds use one node
//! and odd seeds use three, except that minority failures always use three.

mod overload;
mod trial;
mod usage;

use self::{trial::Event, usage::Usage};
use crate::harness::{Checks, Logging, Recorder, Scenario, scripted, seed_count};

#[test]
fn all_nodes_stall_briefly() {
    assert_tolerates(Event::ShortStall);
}

#[test]
fn all_nodes_stall_for_seconds() {
    assert_tolerates(Event::LongStall);
}

#[test]
fn one_of_three_nodes_fails() {
    assert_tolerates(Event::MinorityFails);
}

#[test]
fn one_of_three_nodes_fails_and_recovers() {
    assert_tolerates(Event::MinorityReturns);
}

#[test]
fn latency_varies() {
    assert_tolerates(Event::RoundTripVaries);
}

#[test]
fn latency_rises_permanently() {
    assert_tolerates(Event::RoundTripRises);
}

#[test]
#[ignore = "slow"]
fn overload_at_twice_node_capacity() {
    assert_all_usages_pass(|usage| {
        scripted(|recorder| overload::run(recorder, usage))
            .try_run(seed_count(2, 20))
            .err()
    });
}

#[test]
fn all_nodes_restart() {
    assert_tolerates(Event::Restart);
}

#[test]
fn servers_restart_empty() {
    assert_tolerates(Event::EmptyRestart);
}

#[test]
fn rolling_process_restart() {
    assert_tolerates(Event::Replacement);
}

/// Asserts that every usage tolerates `event`. A fault-free run first counts the requests that the
/// usage sends. Each seed then picks one of those requests as the point at which to inject the
/// event.
fn assert_tolerates(event: Event) {
    assert_all_usages_pass(|usage| {
        let baseline = scripted(|recorder| trial::run(recorder, usage, None));
        let requests = baseline.run_seed(0, Logging::Hash).events["request"];
        let scenario = Scenario {
            workload: |recorder: &Recorder, event| {
                let request = recorder.seed() / 2 * stride(requests) % requests;
                trial::run(recorder, usage, Some((event, request)));
            },
            faults: event,
            checks: Checks::All,
        };
        let totals = scenario.try_run(seed_count(2 * requests, 20 * requests));
        totals.map(|totals| totals.assert_saw("event")).err()
    });
}

/// Returns how many requests the injection point advances from one pair of seeds (even and odd) to
/// the next. The stride is about a fifth of `requests`, so the default five pairs span the run.
/// It's also coprime with `requests`, so enough seeds reach every request.
fn stride(requests: u64) -> u64 {
    let reaches_all =
        |stride: &u64| (1..requests).all(|steps| !(steps * stride).is_multiple_of(requests));
    (requests / 5..).find(reaches_all).unwrap()
}

fn assert_all_usages_pass(run_usage: impl Fn(Usage) -> Option<String>) {
    let cell = |usage| Some(format!("{usage:?}:\n{}", run_usage(usage)?));
    let failures: Vec<_> = Usage::ALL.into_iter().filter_map(cell).collect();
    assert!(failures.is_empty(), "{}", failures.concat());
}
