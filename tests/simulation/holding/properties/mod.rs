//! Verifies each property of a held lock in its own simulation, across many seeds.

mod expiry;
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

/// A property's name and the function that checks it for one seed.
type Property = (&'static str, fn(&Recorder) -> CheckResult);

/// The result of a property check. An error describes the violation.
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
            .retry(Retry::fixed(RETRY_DELAY).unlimited())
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
            .expect("acquire should succeed without faults")
    }

    /// Waits for another client to acquire the lock and returns the acquisition time.
    fn next_holder(&self) -> Moment {
        let (_, redlock) = self.client();
        let redlock = redlock
            .renewal(Renewal::off())
            .build()
            .expect("settings should be valid");
        let next = self
            .sim
            .block_on(redlock.lock("r").timeout(TTL * 100).into_future());
        drop(next.expect("lock should eventually expire"));
        self.sim.now()
    }

    /// Returns the total number of keys across all nodes.
    fn keys(&self) -> usize {
        self.cluster
            .nodes()
            .iter()
            .map(|node| node.keys().len())
            .sum()
    }

    /// Returns the total number of extend requests executed across all nodes.
    fn extend_count(&self) -> u64 {
        self.cluster
            .nodes()
            .iter()
            .map(|node| node.calls().extend)
            .sum()
    }
}

fn check(condition: bool, violation: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(violation()) }
}

pub(crate) const PROPERTIES: [Property; 13] = [
    (
        "survives single-node failures",
        stays_held::survives_single_node_failures,
    ),
    (
        "leaves no restored keys",
        stays_held::leaves_no_restored_keys,
    ),
    (
        "expires at `max_hold` if leaked",
        expiry::expires_at_max_hold_if_leaked,
    ),
    ("expires after a crash", expiry::expires_after_a_crash),
    (
        "is kept for the minimum hold time",
        expiry::is_kept_for_the_minimum_hold_time,
    ),
    (
        "can be transferred to another client",
        stays_held::can_be_transferred_to_another_client,
    ),
    (
        "is renewed after each extension",
        stays_held::is_renewed_after_each_extension,
    ),
    (
        "can be extended during renewal",
        stays_held::can_be_extended_during_renewal,
    ),
    (
        "retries key restoration",
        stays_held::retries_key_restoration,
    ),
    ("expires during a suspend", expiry::expires_during_a_suspend),
    (
        "is not renewed without its guard",
        expiry::is_not_renewed_without_its_guard,
    ),
    (
        "excludes restored keys from the quorum",
        stays_held::excludes_restored_keys_from_quorum,
    ),
    ("reports quorum loss", expiry::reports_quorum_loss),
];

const LONG_TTL: Duration = Duration::from_secs(600);
const SHORT_TTL: Duration = Duration::from_millis(200);
const TTL: Duration = Duration::from_secs(3);
const NODE_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(20);
const ROUNDS: u32 = 20;
