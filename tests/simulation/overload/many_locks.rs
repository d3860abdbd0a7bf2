//! More free locks than the nodes can grant. Each call locks a name of its own, and ten other locks
//! are held all the time.
//!
//! A node needs 5 ms for each request, so it can grant and release 100 locks a second.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use redlock_core::{Error, Guard, Redlock};

use crate::harness::{Fleet, Log, MS, SECOND, scripted, seed_count};

#[test]
#[ignore = "slow"]
fn an_overloaded_client_keeps_its_locks_and_its_rate() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let nodes = [1, 3][(seed % 2) as usize];
        let timeout = [None, Some(200 * MS), Some(2 * SECOND)][(seed % 3) as usize];
        let rate = |load| {
            let client = Client::new(seed, nodes);
            if nodes == 3 && seed % 4 == 1 {
                client.fleet.nodes()[0].hang();
            }
            let rate = client.rate(load, timeout);
            assert!(
                client.holds_its_locks(),
                "seed {seed}: held locks were lost at {load} calls a second"
            );
            rate
        };
        let highest = rate(80).max(rate(100));
        let overloaded = rate(250).min(rate(10 * highest));
        println!("seed {seed}: at most {highest} a second, {overloaded} under overload");
        // Callers with a short timeout are promised no rate under overload.
        let is_hurried = timeout == Some(200 * MS);
        assert!(
            is_hurried || (highest >= 80 && overloaded * 2 >= highest),
            "seed {seed}: the rate has collapsed"
        );
    });
    scenario.run(seed_count(12, 60));
}

#[test]
#[ignore = "slow"]
fn held_locks_survive_nodes_that_become_slow_under_load() {
    let client = Client::new(1, 3);
    client.fleet.cluster.service_time(MS / 20);
    assert!(client.rate(1_000, None) > 900);
    client.fleet.cluster.service_time(SERVICE_TIME);
    assert!(client.rate(1_000, None) >= 80);
    assert!(client.holds_its_locks());
}

#[test]
fn all_tries_of_a_burst_succeed() {
    for nodes in [1, 3] {
        let client = Client::new(1, nodes);
        let (results, _) = client.burst(64);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

#[test]
fn a_burst_takes_a_few_round_trips_to_distant_nodes() {
    let client = Client::on(Fleet::new(3, 50 * MS));
    client.fleet.nodes()[0].hang();
    let (results, took) = client.burst(1_000);
    assert!(results.iter().all(Result::is_ok));
    assert!(took < 12 * 100 * MS, "{took:?}");
}

#[test]
fn a_burst_learns_of_an_outage_within_one_node_timeout() {
    let client = Client::new(1, 3);
    client.fleet.nodes()[0].hang();
    client.fleet.nodes()[1].hang();
    let (results, took) = client.burst(1_000);
    for result in results {
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains("node-1 timed out after 2000 ms; node-2 timed out"),
            "{error}"
        );
    }
    // The clean-up of the first eight attempts can add a little.
    assert!(took < 2_100 * MS, "{took:?}");
}

#[test]
fn a_lock_with_a_short_node_timeout_does_not_fail_the_others() {
    let client = Client::on(Fleet::new(1, 20 * MS));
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
fn a_timeout_ends_the_wait_behind_other_attempts() {
    let client = Client::new(1, 1);
    for number in 0..1_000 {
        let lock = client.redlock.lock(format!("r{number}"));
        client.fleet.spawn(lock.into_future().map(drop));
    }
    client.fleet.sim.advance(MS);
    let call = client.redlock.lock("late").timeout(SECOND).into_future();
    let check = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
    assert_eq!(client.fleet.time(call.map(check)), SECOND);
}

#[test]
fn futures_that_are_no_longer_polled_delay_other_attempts_only_like_polled_ones() {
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
    let took = client
        .fleet
        .time(lock(1_000).map(|result| drop(result.unwrap())));
    // The node needs five seconds for the earlier attempts, as if they were polled.
    assert!(took < 1_020 * SERVICE_TIME, "{took:?}");

    // The lock that was granted meanwhile has expired, and must not be returned.
    client.fleet.sim.advance(20 * SECOND);
    let guard = client.fleet.sim.block_on(stalled.pop().unwrap());
    assert!(guard.unwrap().is_valid());
}

/// One process with its nodes.
struct Client {
    redlock: Redlock,
    held: Vec<Guard>,
    fleet: Fleet,
}

impl Client {
    fn new(seed: u64, nodes: usize) -> Self {
        let fleet = Fleet::with_seed(seed, nodes, MS / 10);
        fleet.cluster.service_time(SERVICE_TIME);
        Self::on(fleet)
    }

    fn on(fleet: Fleet) -> Self {
        let redlock = fleet.process();
        let hold = |number| fleet.acquire(redlock.lock(format!("held{number}")));
        let held = (0..10).map(hold).collect();
        Self {
            redlock,
            held,
            fleet,
        }
    }

    fn holds_its_locks(&self) -> bool {
        self.held.iter().all(Guard::is_valid)
    }

    /// Makes this many calls a second at random times, for more than a TTL. Returns how many a
    /// second have succeeded by then.
    fn rate(&self, load: u32, timeout: Option<Duration>) -> u32 {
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

    /// Tries this many locks at once. Returns the results, and how long the last one took.
    fn burst(&self, calls: usize) -> (Vec<Result<(), Error>>, Duration) {
        let call = async |number| {
            let guard = self
                .redlock
                .lock(format!("r{number}"))
                .try_acquire()
                .await?;
            assert!(guard.is_some(), "the lock is free");
            Ok(())
        };
        let start = self.fleet.sim.now();
        let results = self.fleet.sim.block_on(join_all((0..calls).map(call)));
        (results, self.fleet.sim.now().duration_since(start))
    }
}

const SERVICE_TIME: Duration = Duration::from_millis(5);
