//! Properties of a held lock. Each is checked on its own, with many seeds.

mod ends;
mod stays_held;

use std::{sync::Arc, time::Duration};

use redlock_core::{Guard, Moment, Redlock, RedlockBuilder, Renewal, Retry};
use redlock_testkit::{SimClient, SimCluster, SimRandom, SimRuntime};

use crate::harness::{Kind, Recorder, scripted, seed_count};

#[test]
fn held_locks_have_the_expected_properties() {
    let mut failures = Vec::new();
    for (name, property) in PROPERTIES {
        let scenario = scripted(|recorder| {
            if let Err(message) = property(recorder) {
                recorder.fail(Kind::Assertion, message);
            }
        });
        if let Err(failure) = scenario.try_run(seed_count(100, 200)) {
            failures.push(format!("{name}: {failure}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The name of a property, and its check for a seed.
type Property = (&'static str, fn(&Recorder) -> CheckResult);

/// The error describes the violation.
type CheckResult = Result<(), String>;

struct HoldingTest {
    sim: SimRuntime,
    cluster: SimCluster,
}

impl HoldingTest {
    fn new(recorder: &Recorder, nodes: usize) -> Self {
        let sim = recorder.sim().clone();
        let cluster = SimCluster::new(&sim, nodes);
        Self { sim, cluster }
    }

    fn client(&self) -> (SimClient, RedlockBuilder) {
        let client = self.sim.client();
        let redlock = Redlock::builder()
            .nodes(self.cluster.links())
            .ttl(TTL)
            .node_timeout(NODE_TIMEOUT)
            .retry(Retry::fixed(PAUSE).unlimited())
            .random(Arc::new(SimRandom::new(self.random().next_u64())))
            .runtime(client.to_runtime());
        (client, redlock)
    }

    fn random(&self) -> &SimRandom {
        self.sim.random()
    }

    fn acquire(&self, redlock: &Redlock) -> Guard {
        self.sim
            .block_on(redlock.lock("r").into_future())
            .expect("there are no faults")
    }

    /// Waits until another client has acquired the lock, and returns when that was.
    fn next_holder(&self) -> Moment {
        let (_, redlock) = self.client();
        let redlock = redlock.renewal(Renewal::off()).build().expect("valid");
        let next = self
            .sim
            .block_on(redlock.lock("r").timeout(TTL * 100).into_future());
        drop(next.expect("every lock expires"));
        self.sim.now()
    }

    /// The number of keys on all nodes.
    fn keys(&self) -> usize {
        self.cluster
            .nodes()
            .iter()
            .map(|node| node.keys().len())
            .sum()
    }

    /// The number of extensions that all nodes have executed.
    fn extends(&self) -> u64 {
        self.cluster
            .nodes()
            .iter()
            .map(|node| node.calls().extend)
            .sum()
    }
}

fn check(holds: bool, violation: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(violation()) }
}

pub(crate) const PROPERTIES: [Property; 13] = [
    (
        "survives failures of single nodes",
        stays_held::survives_failures_of_single_nodes,
    ),
    (
        "leaves no restored keys",
        stays_held::leaves_no_restored_keys,
    ),
    (
        "ends at `max_hold` if forgotten",
        ends::ends_at_max_hold_if_forgotten,
    ),
    ("expires after a crash", ends::expires_after_a_crash),
    (
        "is kept for the minimum hold time",
        ends::is_kept_for_the_minimum_hold_time,
    ),
    (
        "can be handed to another client",
        stays_held::can_be_handed_to_another_client,
    ),
    (
        "is renewed after each extension",
        stays_held::is_renewed_after_each_extension,
    ),
    (
        "can be extended while renewed",
        stays_held::can_be_extended_while_renewed,
    ),
    ("restores keys again", stays_held::restores_keys_again),
    ("expires during a suspend", ends::expires_during_a_suspend),
    (
        "is not renewed without its guard",
        ends::is_not_renewed_without_its_guard,
    ),
    ("counts only kept keys", stays_held::counts_only_kept_keys),
    ("reports a lost quorum", ends::reports_a_lost_quorum),
];

const LONG_TTL: Duration = Duration::from_secs(600);
const SHORT_TTL: Duration = Duration::from_millis(200);
const TTL: Duration = Duration::from_secs(3);
const NODE_TIMEOUT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(20);
const ROUNDS: u32 = 20;
