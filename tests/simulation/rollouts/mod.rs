//! Fleets that change their list of nodes under load, one process at a time.
//!
//! The procedure is that of `docs/changing-servers.md`. Each of its rules has a test that omits the
//! rule and expects a violation.

mod checker;
mod mixed_lists;
mod process;

use std::{sync::Arc, time::Duration};

use redlock_testkit::{SimCluster, SimRandom, SimRuntime};

use self::{checker::Checker, process::Process};
use crate::harness::{Checks, Kind, Recorder, SECOND, Scenario, index, seed_count};

#[test]
#[ignore = "slow"]
fn one_node_at_a_time_is_safe() {
    let scenario = Scenario {
        workload: run,
        faults: Plan::valid,
        checks: Checks::All,
    };
    scenario.run(seed_count(20, 100));
}

#[test]
fn skipping_the_middle_list_causes_two_holders() {
    for lists in CHANGES {
        assert_detected(Kind::TooManyHolders, |plan| Plan {
            lists: vec![lists[0], lists[2]],
            work: Work::Leases,
            ..plan
        });
    }
}

#[test]
fn a_pause_shorter_than_the_ttl_causes_two_holders() {
    for work in [Work::Leases, Work::MinimumHolds] {
        assert_detected(Kind::TooManyHolders, |plan| plan.hurried(work));
    }
}

#[test]
fn a_pause_shorter_than_the_window_repeats_a_job() {
    assert_detected(Kind::JobRanTwice, |plan| plan.hurried(Work::Jobs));
}

#[test]
fn a_pause_shorter_than_the_clock_difference_lets_tokens_go_back() {
    assert_detected(Kind::FenceOrder, |plan| Plan {
        clock_difference: 100 * PAUSE,
        counters: Counters::Keep,
        work: Work::FencedLocks,
        ..plan
    });
}

#[test]
fn a_failed_node_of_two_causes_failed_calls() {
    assert_detected(Kind::UnexpectedError, |plan| Plan {
        failed_node: Some(B),
        ..plan
    });
}

/// Expects this violation in one of 500 seeds. Unless `change` sets other lists, B replaces A.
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
    scenario.expect_violation(500);
}

/// What the operator does, and under which conditions.
#[derive(Debug)]
struct Plan {
    /// The fleet starts with the first list. Each further list is one rollout.
    lists: Vec<List>,
    /// The longest time that the rollout leaves between two processes.
    longest_gap: Duration,
    /// The time between two rollouts.
    pause: Duration,
    counters: Counters,
    /// The largest difference between the clocks of two nodes.
    clock_difference: Duration,
    /// A node that is down during the whole run.
    failed_node: Option<usize>,
    work: Work,
}

/// What happens to the fencing counters between two rollouts.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Counters {
    /// The operator locks each fenced resource once.
    Refresh,
    /// Nothing.
    Keep,
}

/// What the processes do.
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
        let (counters, clock_difference) = if random.chance(0.5) {
            (Counters::Refresh, 3600 * SECOND)
        } else {
            (Counters::Keep, SMALL_CLOCK_DIFFERENCE)
        };
        Self {
            lists: CHANGES[index(random, CHANGES.len())].to_vec(),
            longest_gap: random.between(Duration::ZERO, SECOND),
            pause: PAUSE,
            counters,
            clock_difference,
            failed_node: None,
            work: Work::All,
        }
    }

    /// Each rollout is complete before the next one begins, but there is no pause.
    fn hurried(self, work: Work) -> Self {
        Self {
            longest_gap: Duration::ZERO,
            pause: Duration::ZERO,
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
        node.step_clock_forward(sim.random().between(Duration::ZERO, plan.clock_difference));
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
            let gap = random.between(Duration::ZERO, plan.longest_gap);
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
            sim.sleep(plan.pause).await;
        }
    }
    sim.sleep(SECOND).await;
    for process in fleet {
        process.stop().await;
    }
}

/// The indexes of the nodes that a process uses.
type List = &'static [usize];

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const D: usize = 3;

const CHANGES: [[List; 3]; 4] = [
    [&[A], &[A, B], &[B]],
    [&[A, B, C], &[A, B, C, D], &[B, C, D]],
    [&[A], &[A, B], &[A, B, C]],
    [&[A, B, C], &[A, B], &[A]],
];

const PROCESSES: usize = 3;
const TTL: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(2);
const SMALL_CLOCK_DIFFERENCE: Duration = Duration::from_secs(2);

/// Just longer than the TTL, the window and the small clock difference.
const PAUSE: Duration = Duration::from_millis(2050);
