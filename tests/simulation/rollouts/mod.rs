//! Verifies in the simulator that a fleet can change its node list under load, one process at a
//! time.
//!
//! The rollouts follow the procedure in `docs/changing-servers.md`. For each of its rules, one test
//! breaks the rule and expects a violation.

mod checker;
mod mixed_lists;
mod process;

use std::{sync::Arc, time::Duration};

use redlock_testkit::{SimCluster, SimRandom, SimRuntime};

use self::{checker::Checker, process::Process};
use crate::harness::{Checks, Kind, Recorder, SECOND, Scenario, index, seed_count};

#[test]
#[ignore = "slow"]
fn changing_one_node_at_a_time_is_safe() {
    let scenario = Scenario {
        workload: run,
        faults: Plan::valid,
        checks: Checks::All,
    };
    scenario.run(seed_count(20, 100));
}

#[test]
fn skipping_intermediate_list_breaks_mutual_exclusion() {
    for lists in CHANGES {
        assert_detected(Kind::TooManyHolders, |plan| Plan {
            lists: vec![lists[0], lists[2]],
            work: Work::Leases,
            ..plan
        });
    }
}

#[test]
fn delay_shorter_than_ttl_breaks_mutual_exclusion() {
    for work in [Work::Leases, Work::MinimumHolds] {
        assert_detected(Kind::TooManyHolders, |plan| plan.without_delays(work));
    }
}

#[test]
fn delay_shorter_than_window_reruns_job() {
    assert_detected(Kind::JobRanTwice, |plan| plan.without_delays(Work::Jobs));
}

#[test]
fn delay_shorter_than_clock_skew_breaks_fencing_order() {
    assert_detected(Kind::FenceOrder, |plan| Plan {
        clock_skew: 100 * ROLLOUT_DELAY,
        counters: Counters::Keep,
        work: Work::FencedLocks,
        ..plan
    });
}

#[test]
fn losing_one_of_two_nodes_fails_calls() {
    assert_detected(Kind::UnexpectedError, |plan| Plan {
        failed_node: Some(B),
        ..plan
    });
}

/// Asserts that a `kind` violation occurs within 500 seeds. Node B replaces node A unless `change`
/// overrides the lists.
#[track_caller]
fn assert_detected(kind: Kind, change: impl Fn(Plan) -> Plan + Sync) {
    let plan = |random: &SimRandom| {
        change(Plan {
            lists: CHANGES[0].to_vec(),
            ..Plan::valid(random)
        })
    };
    let scenario = Scenario {
        workload: run,
        faults: plan,
        checks: Checks::Only(kind),
    };
    scenario.assert_finds_violation(500);
}

/// The operator's procedure and the conditions it runs under.
#[derive(Debug)]
struct Plan {
    /// The fleet starts with the first list, and each later list is one rollout.
    lists: Vec<NodeList>,
    /// The maximum delay between replacing one process and the next.
    max_gap: Duration,
    /// The delay between rollouts.
    delay: Duration,
    counters: Counters,
    /// The maximum clock skew between any two nodes.
    clock_skew: Duration,
    /// A node that's down for the entire run.
    failed_node: Option<usize>,
    work: Work,
}

/// What happens to the fencing counters between rollouts.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Counters {
    /// The operator locks each fenced resource once.
    Refresh,
    /// The operator leaves the counters alone.
    Keep,
}

/// The workload that each process runs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Work {
    All,
    FencedLocks,
    Leases,
    MinimumHolds,
    Jobs,
}

impl Plan {
    fn valid(random: &SimRandom) -> Self {
        let (counters, clock_skew) = if random.chance(0.5) {
            (Counters::Refresh, 3600 * SECOND)
        } else {
            (Counters::Keep, SMALL_CLOCK_SKEW)
        };
        Self {
            lists: CHANGES[index(random, CHANGES.len())].to_vec(),
            max_gap: random.between(Duration::ZERO, SECOND),
            delay: ROLLOUT_DELAY,
            counters,
            clock_skew,
            failed_node: None,
            work: Work::All,
        }
    }

    /// Removes all delays. Each rollout still completes before the next one starts.
    fn without_delays(self, work: Work) -> Self {
        Self {
            max_gap: Duration::ZERO,
            delay: Duration::ZERO,
            counters: Counters::Keep,
            work,
            ..self
        }
    }
}

fn run(recorder: &Recorder, plan: impl Fn(&SimRandom) -> Plan) {
    let sim = recorder.sim().clone();
    let plan = plan(sim.random());
    sim.log(format_args!("{plan:?}"));
    let cluster = SimCluster::new(&sim, 4);
    for node in cluster.nodes() {
        node.step_clock_forward(sim.random().between(Duration::ZERO, plan.clock_skew));
    }
    if let Some(node) = plan.failed_node {
        cluster.nodes()[node].crash();
    }
    let checker = Arc::new(Checker::new(recorder));
    sim.block_on(execute(&plan, &sim, &cluster, &checker));
}

async fn execute(plan: &Plan, sim: &SimRuntime, cluster: &SimCluster, checker: &Arc<Checker>) {
    let random = sim.random();
    let start = |list| Process::new(sim, cluster, list).start(plan.work, checker);
    let mut fleet: Vec<_> = (0..PROCESSES).map(|_| start(plan.lists[0])).collect();
    sim.sleep(SECOND).await;
    for (step, &list) in plan.lists.iter().enumerate().skip(1) {
        sim.log(format_args!("the rollout of {list:?} begins"));
        for old in std::mem::take(&mut fleet) {
            fleet.push(start(list));
            let gap = random.between(Duration::ZERO, plan.max_gap);
            sim.sleep(gap).await;
            if random.chance(0.5) {
                checker.count("process crashed");
                old.crash();
            } else {
                checker.count("process stopped");
                old.stop().await;
            }
        }
        sim.log(format_args!("the rollout of {list:?} is complete"));
        if step + 1 < plan.lists.len() {
            if plan.counters == Counters::Refresh {
                let operator = Process::new(sim, cluster, list);
                operator.lock_each_fenced_resource(checker).await;
            }
            sim.sleep(plan.delay).await;
        }
    }
    sim.sleep(SECOND).await;
    for process in fleet {
        process.stop().await;
    }
}

/// The indexes of the nodes that a process uses.
type NodeList = &'static [usize];

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const D: usize = 3;

const CHANGES: [[NodeList; 3]; 4] = [
    [&[A], &[A, B], &[B]],
    [&[A, B, C], &[A, B, C, D], &[B, C, D]],
    [&[A], &[A, B], &[A, B, C]],
    [&[A, B, C], &[A, B], &[A]],
];

const PROCESSES: usize = 3;
const TTL: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(2);
const SMALL_CLOCK_SKEW: Duration = Duration::from_secs(2);

/// Slightly longer than each of `TTL`, `WINDOW` and `SMALL_CLOCK_SKEW`.
const ROLLOUT_DELAY: Duration = Duration::from_millis(2050);
