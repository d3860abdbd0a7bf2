//! The table of an ordinary day: every way to use the library, with every ordinary event.
//!
//! It uses the public API with default settings, and checks only what a user would notice. A new
//! recipe is a new [`Usage`], and a new kind of event is a new [`Event`]. Even seeds have one node,
//! and odd seeds have three.

mod day;
mod overload;
mod usage;

use self::{day::Event, usage::Usage};
use crate::harness::{Checks, Logging, Recorder, Scenario, scripted, seed_count};

#[test]
fn all_nodes_stall_briefly() {
    check_event(Event::ShortStall);
}

#[test]
fn all_nodes_stall_for_seconds() {
    check_event(Event::LongStall);
}

#[test]
fn one_of_three_nodes_fails() {
    check_event(Event::MinorityFails);
}

#[test]
fn one_of_three_nodes_fails_and_comes_back() {
    check_event(Event::MinorityReturns);
}

#[test]
fn the_round_trip_varies() {
    check_event(Event::RoundTripVaries);
}

#[test]
fn the_round_trip_rises_for_good() {
    check_event(Event::RoundTripRises);
}

#[test]
#[ignore = "slow"]
fn the_nodes_get_twice_the_load_that_they_can_serve() {
    check_column(|usage| {
        scripted(|recorder| overload::run(recorder, usage))
            .try_run(seed_count(2, 20))
            .err()
    });
}

#[test]
fn all_nodes_restart() {
    check_event(Event::Restart);
}

#[test]
fn processes_are_replaced_in_turn() {
    check_event(Event::Replacement);
}

/// Lets the event begin at each request of a day without one, in turn.
fn check_event(event: Event) {
    check_column(|usage| {
        let calm = scripted(|recorder| day::run(recorder, usage, None));
        let requests = calm.run_seed(0, Logging::Hash).events["request"];
        let scenario = Scenario {
            workload: |recorder: &Recorder, event| {
                let request = recorder.seed() / 2 * stride(requests) % requests;
                day::run(recorder, usage, Some((event, request)));
            },
            faults: event,
            checks: Checks::All,
        };
        let totals = scenario.try_run(seed_count(2 * requests, 20 * requests));
        totals.map(|totals| totals.expect_any("event")).err()
    });
}

/// A step that spreads the five everyday pairs of seeds over all requests, and in the end reaches
/// each request.
fn stride(requests: u64) -> u64 {
    let reaches_all =
        |stride: &u64| (1..requests).all(|steps| !(steps * stride).is_multiple_of(requests));
    (requests / 5..).find(reaches_all).unwrap()
}

fn check_column(failures_of: impl Fn(Usage) -> Option<String>) {
    let cell = |usage| Some(format!("{usage:?}:\n{}", failures_of(usage)?));
    let failures: Vec<_> = Usage::ALL.into_iter().filter_map(cell).collect();
    assert!(failures.is_empty(), "{}", failures.concat());
}
