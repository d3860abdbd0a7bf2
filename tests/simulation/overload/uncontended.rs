//! Verifies backpressure when one client requests more uncontended locks than the simulated nodes
//! can grant. Each call locks a different resource, while ten other locks are held throughout.
//!
//! A node takes 5 ms per request, so it can serve 100 lock/unlock cycles per second.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use redlock_core::{Error, Guard, Redlock};

use crate::harness::{Fleet, Log, MS, SECOND, scripted, seed_count};

#[test]
#[ignore = "slow"]
fn overloaded_client_keeps_locks_and_throughput() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let nodes = [1, 3][(seed % 2) as usize];
        let timeout = [None, Some(200 * MS), Some(2 * SECOND)][(seed % 3) as usize];
        let throughput = |load| {
            let client = Client::new(seed, nodes);
            if nodes == 3 && seed % 4 == 1 {
                client.fleet.nodes()[0].hang();
            }
            let throughput = client.throughput(load, timeout);
            assert!(
                client.still_holds_locks(),
                "seed {seed}: held locks were lost at {load} calls/s"
            );
            throughput
        };
        let peak = throughput(80).max(throughput(100));
        let overloaded = throughput(250).min(throughput(10 * peak));
        println!("seed {seed}: {peak} locks/s at peak, {overloaded} under overload");
        // Throughput under overload isn't guaranteed for callers with a short timeout.
        let has_short_timeout = timeout == Some(200 * MS);
        assert!(
            has_short_timeout || (peak >= 80 && overloaded * 2 >= peak),
            "seed {seed}: throughput collapsed"
        );
    });
    scenario.run(seed_count(12, 60));
}

#[test]
#[ignore = "slow"]
fn held_locks_survive_node_slowdown_under_load() {
    let client = Client::new(1, 3);
    client.fleet.cluster.service_time(MS / 20);
    assert!(client.throughput(1_000, None) > 900);
    client.fleet.cluster.service_time(SERVICE_TIME);
    assert!(client.throughput(1_000, None) >= 80);
    assert!(client.still_holds_locks());
}

#[test]
fn try_acquire_burst_succeeds() {
    for nodes in [1, 3] {
        let client = Client::new(1, nodes);
        let (results, _) = client.burst(64);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

#[test]
fn burst_to_high_latency_nodes_takes_few_round_trips() {
    let client = Client::from_fleet(Fleet::new(3, 50 * MS));
    client.fleet.nodes()[0].hang();
    let (results, elapsed) = client.burst(1_000);
    assert!(results.iter().all(Result::is_ok));
    assert!(elapsed < 12 * 100 * MS, "{elapsed:?}");
}

#[test]
fn burst_detects_quorum_loss_within_one_node_timeout() {
    let client = Client::new(1, 3);
    client.fleet.nodes()[0].hang();
    client.fleet.nodes()[1].hang();
    let (results, elapsed) = client.burst(1_000);
    for result in results {
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains("node-1 timed out after 2000 ms; node-2 timed out"),
            "{error}"
        );
    }
    // Allow a little extra time to clean up the first eight attempts.
    assert!(elapsed < 2_100 * MS, "{elapsed:?}");
}

#[test]
fn short_node_timeout_does_not_fail_other_locks() {
    let client = Client::from_fleet(Fleet::new(1, 20 * MS));
    for number in 0..8 {
        let lock = client.redlock.lock(format!("short{number}")).ttl(100 * MS);
        client
            .fleet
            .spawn(async move { drop(lock.try_acquire().await) });
    }
    client.fleet.sim.advance(MS);
    let (results, _) = client.burst(64);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[test]
fn timeout_applies_in_admission_queue() {
    let client = Client::new(1, 1);
    for number in 0..1_000 {
        let lock = client.redlock.lock(format!("r{number}"));
        client.fleet.spawn(lock.into_future().map(drop));
    }
    client.fleet.sim.advance(MS);
    let call = client.redlock.lock("late").timeout(SECOND).into_future();
    let assert_timed_out = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
    assert_eq!(client.fleet.time(call.map(assert_timed_out)), SECOND);
}

#[test]
fn unpolled_futures_do_not_block_admission() {
    let client = Client::new(1, 1);
    let lock = |number| client.redlock.lock(format!("r{number}")).into_future();
    let mut stalled: Vec<_> = (0..1_000).map(lock).collect();
    for call in &mut stalled {
        assert!(
            client
                .fleet
                .sim
                .block_on(async { call.now_or_never() })
                .is_none()
        );
    }
    let elapsed = client
        .fleet
        .time(lock(1_000).map(|result| drop(result.unwrap())));
    // The node takes five seconds to serve the earlier attempts, whether or not they're polled.
    assert!(elapsed < 1_020 * SERVICE_TIME, "{elapsed:?}");

    // The lock granted in the meantime expires, so the future must not return that stale grant.
    client.fleet.sim.advance(20 * SECOND);
    let guard = client.fleet.sim.block_on(stalled.pop().unwrap());
    assert!(guard.unwrap().is_valid());
}

/// A process, the locks it holds throughout the test, and its nodes.
struct Client {
    redlock: Redlock,
    held: Vec<Guard>,
    fleet: Fleet,
}

impl Client {
    fn new(seed: u64, nodes: usize) -> Self {
        let fleet = Fleet::with_seed(seed, nodes, MS / 10);
        fleet.cluster.service_time(SERVICE_TIME);
        Self::from_fleet(fleet)
    }

    fn from_fleet(fleet: Fleet) -> Self {
        let redlock = fleet.process();
        let hold = |number| fleet.acquire(redlock.lock(format!("held{number}")));
        let held = (0..10).map(hold).collect();
        Self {
            redlock,
            held,
            fleet,
        }
    }

    fn still_holds_locks(&self) -> bool {
        self.held.iter().all(Guard::is_valid)
    }

    /// Makes `load` calls per second at random intervals, for longer than one TTL, and returns the
    /// number of successful calls per second.
    fn throughput(&self, load: u32, timeout: Option<Duration>) -> u32 {
        const SECONDS: u32 = 12;
        let sim = &self.fleet.sim;
        let successes = Log::default();
        for _ in 0..load * SECONDS {
            let lock = self.redlock.lock(format!("r{}", sim.random().next_u64()));
            let lock = match timeout {
                Some(timeout) => lock.timeout(timeout),
                None => lock,
            };
            let successes = successes.clone();
            self.fleet.spawn(async move {
                if lock.await.is_ok() {
                    successes.add(());
                }
            });
            sim.advance(sim.random().between(Duration::ZERO, 2 * SECOND / load));
        }
        u32::try_from(successes.len()).unwrap() / SECONDS
    }

    /// Tries to acquire `calls` locks concurrently, and returns the results and the elapsed time.
    fn burst(&self, calls: usize) -> (Vec<Result<(), Error>>, Duration) {
        let call = async |number| {
            let guard = self
                .redlock
                .lock(format!("r{number}"))
                .try_acquire()
                .await?;
            assert!(guard.is_some(), "the lock should be free");
            Ok(())
        };
        let start = self.fleet.sim.now();
        let results = self.fleet.sim.block_on(join_all((0..calls).map(call)));
        (results, self.fleet.sim.now().duration_since(start))
    }
}

const SERVICE_TIME: Duration = Duration::from_millis(5);
