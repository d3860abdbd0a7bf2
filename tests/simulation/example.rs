//! Verifies mutual exclusion in the simulator when one of three nodes crashes.
//!
//! This is the example in `docs/design/simulation.md`. Copy it to start a new scenario.

use futures::future::join_all;

use crate::harness::{Checks, Fleet, Kind, MS, Recorder, Scenario, seed_count};

#[test]
fn mutual_exclusion_survives_node_crash() {
    let scenario = Scenario {
        workload: three_processes_compete,
        faults: one_node_crashes,
        checks: Checks::All,
    };
    scenario.run(seed_count(100, 1_000)).assert_saw("acquired");
}

fn three_processes_compete(recorder: &Recorder, faults: fn(&Fleet)) {
    let fleet = Fleet::on(recorder.sim(), 3, MS);
    faults(&fleet);
    let process = async |number| match fleet.process().lock("r").await {
        Ok(guard) => {
            recorder.acquired(number, &guard);
            recorder.saw("acquired");
            fleet.sim.sleep(100 * MS).await;
        }
        Err(error) => recorder.fail(Kind::UnexpectedError, error),
    };
    fleet.sim.block_on(join_all((0..3).map(process)));
}

fn one_node_crashes(fleet: &Fleet) {
    let node = fleet.nodes()[0].clone();
    let delay = fleet.sim.random().between(MS, 300 * MS);
    let moment = fleet.sim.now().saturating_add(delay);
    fleet.sim.at(moment, move || node.crash());
}
