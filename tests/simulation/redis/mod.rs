//! Verifies the real Redis node and its default restart policy against fake servers, in Tokio's
//! virtual time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `server` | decodes commands, and applies the rules of `redlock-records` |
//! | `history` | what has gone wrong, and when |
//! | `world` | the servers, and the routing between them |
//! | `network` | the `Connector`, with latency and ordered delivery |
//! | `faults` | draws and injects faults |
//! | `process` | the clients |
//! | `checks` | the invariants |
//! | `limits` | the overlaps that `docs/guarantees.md` allows |
//! | `head_start` | scripted runs, for timings that random faults rarely produce |

mod checks;
mod faults;
mod head_start;
mod history;
mod limits;
mod network;
mod process;
mod server;
mod world;

use futures::future::join_all;
use tokio::runtime::Builder;

pub(crate) use self::world::Topology;
use self::{limits::Limit, world::SharedWorld};
use crate::harness::{Checks, Recorder, Scenario, seed_count};

#[test]
fn single_server() {
    assert_invariants_hold(Topology::Servers(1));
}

#[test]
fn three_servers() {
    assert_invariants_hold(Topology::Servers(3));
}

#[test]
fn five_servers() {
    assert_invariants_hold(Topology::Servers(5));
}

#[test]
fn proxy() {
    assert_invariants_hold(Topology::Proxy);
}

#[test]
fn server_without_run_id() {
    assert_invariants_hold(Topology::NoRunId);
}

#[test]
fn cluster() {
    assert_invariants_hold(Topology::Cluster);
}

#[test]
fn every_limit_is_documented() {
    let page = include_str!("../../../docs/guarantees.md");
    let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
    for limit in Limit::ALL {
        assert!(page.contains(limit.wording()), "{limit:?} is not listed");
    }
}

/// Runs one seed.
pub(crate) fn run(recorder: &Recorder, topology: Topology) {
    with_world(recorder, topology, async |world| {
        let choices = process::draw_choices(world);
        let calm_at = faults::schedule(world, choices[0][0]);
        let hosts = (0..process::HOSTS)
            .map(|host| tokio::spawn(process::run_host(world.clone(), host, choices, calm_at)));
        for result in join_all(hosts).await {
            result.unwrap();
        }
        checks::check_leftovers(world).await;
    });
}

/// Runs `test` in a new world, in Tokio's virtual time.
fn with_world(recorder: &Recorder, topology: Topology, test: impl AsyncFnOnce(&SharedWorld)) {
    let mut builder = Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let world = SharedWorld::new(recorder, topology);
        test(&world).await;
        // The ledger's locks refer back to the world, so the two would never be freed.
        let ledger = std::mem::take(&mut world.lock().ledger);
        drop(ledger);
    });
}

fn assert_invariants_hold(topology: Topology) {
    let scenario = Scenario {
        workload: run,
        faults: topology,
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(1_000, 10_000));
    totals.assert_saw("acquired");
    totals.assert_saw_all(&["lost", "paused", "restart warning", "no server replaced"]);
}
