//! Verifies cancel safety in the simulator by dropping each operation's future at every await point
//! and checking that no keys are left behind.

use std::{
    cell::Cell,
    future::{Future, poll_fn},
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use redlock_core::{Guard, Redlock, Retry};
use redlock_testkit::{Network, SimClient, SimCluster, SimRandom, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use crate::harness::scripted;

/// A single-use fixture with three nodes and one client.
struct CancellationTest {
    sim: SimRuntime,
    cluster: SimCluster,
    redlock: Redlock,
    /// How long the operation is meant to keep its keys after it is cancelled.
    release_delay: Duration,
}

impl CancellationTest {
    fn new(seed: u64) -> Self {
        let sim = SimRuntime::new(seed);
        let cluster = SimCluster::new(&sim, 3);
        let connections = 1 + usize::from(seed % 2 == 1);
        cluster.network(Network {
            connections,
            ..Network::default()
        });
        let (_, redlock) = Self::add_client(&sim, &cluster, seed);
        Self {
            sim,
            cluster,
            redlock,
            release_delay: Duration::ZERO,
        }
    }

    fn add_client(sim: &SimRuntime, cluster: &SimCluster, seed: u64) -> (SimClient, Redlock) {
        let client = sim.client();
        let redlock = Redlock::builder()
            .nodes(cluster.links())
            .ttl(TTL)
            .retry(Retry::fixed(5 * MS).attempts(4).unwrap())
            .runtime(client.to_runtime())
            .random(Arc::new(SimRandom::new(seed)))
            .build()
            .unwrap();
        (client, redlock)
    }

    fn acquire(&self) -> Guard {
        self.sim
            .block_on(self.redlock.lock("r").try_acquire())
            .unwrap()
            .unwrap()
    }

    /// Makes another client hold the lock for a few milliseconds.
    fn contended(self) -> Self {
        let (other, redlock) = Self::add_client(&self.sim, &self.cluster, 77);
        let guard = self
            .sim
            .block_on(redlock.lock("r").try_acquire())
            .unwrap()
            .unwrap();
        let hold = other.sleep(12 * MS);
        let task = async move {
            hold.await;
            guard.release().await;
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
        };
        other.spawn(task).unwrap();
        self
    }

    fn keys(&self) -> usize {
        self.cluster
            .nodes()
            .iter()
            .map(|node| node.keys().len())
            .sum()
    }

    /// Polls the operation up to `polls` times, then drops it after `delay`. Returns whether it
    /// completed.
    fn poll_and_drop<T>(
        &self,
        operation: impl Future<Output = T>,
        polls: u32,
        delay: Duration,
    ) -> bool {
        self.sim.block_on(async {
            let mut operation = pin!(operation);
            let done = poll_times(operation.as_mut(), polls).await;
            self.sim.sleep(delay).await;
            done.is_some()
        })
    }

    /// Waits for cleanup and returns whether all keys are gone. Panics if cleanup is slow, since it
    /// must not rely on the keys expiring.
    fn is_clean(&self) -> bool {
        let start = self.sim.now();
        self.sim.block_on(async {
            // Give the other client time to release the lock.
            self.sim.sleep(30 * MS).await;
            assert!(self.redlock.flush(FLUSH_TIMEOUT).await);
        });
        let elapsed = self.sim.now().duration_since(start);
        let limit = self.release_delay + 100 * MS;
        assert!(elapsed < limit, "cleanup took {elapsed:?}");
        self.keys() == 0
    }
}

/// Polls a future up to `polls` times, returning `None` if it's still pending.
async fn poll_times<F: Future>(mut future: Pin<&mut F>, polls: u32) -> Option<F::Output> {
    let mut remaining = polls;
    poll_fn(|cx| {
        if remaining == 0 {
            return Poll::Ready(None);
        }
        remaining -= 1;
        match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if remaining == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Calls `operation` with an increasing poll count, starting at zero, until it completes. Repeats
/// this for several seeds and several delays between the last poll and the drop.
fn for_each_cancel_point(operation: impl Fn(u64, u32, Duration) -> bool + Sync) {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        for delay in [Duration::ZERO, MS / 2, 3 * MS] {
            let polls = (0..).find(|&polls| operation(seed, polls, delay)).unwrap();
            if polls > 2 {
                recorder.saw("more than two polls");
            }
        }
    });
    scenario.run(10).assert_saw("more than two polls");
}

/// Asserts that the operation leaves no keys behind, no matter where it's cancelled.
fn assert_cancel_safe(
    fixture: fn(u64) -> CancellationTest,
    operation: impl AsyncFn(&Redlock) + Sync,
) {
    for_each_cancel_point(|seed, polls, delay| {
        let fixture = fixture(seed);
        let done = fixture.poll_and_drop(operation(&fixture.redlock), polls, delay);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys leaked after {polls} polls and {delay:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn try_acquire_is_cancel_safe() {
    assert_cancel_safe(CancellationTest::new, async |redlock| {
        drop(redlock.lock("r").try_acquire().await)
    });
}

#[test]
fn acquire_is_cancel_safe() {
    assert_cancel_safe(CancellationTest::new, async |redlock| {
        drop(redlock.lock("r").await)
    });
    assert_cancel_safe(
        |seed| CancellationTest::new(seed).contended(),
        async |redlock| drop(redlock.lock("r").await),
    );
}

#[test]
fn acquire_with_timeout_is_cancel_safe() {
    assert_cancel_safe(
        |seed| CancellationTest::new(seed).contended(),
        async |redlock| drop(redlock.lock("r").timeout(60 * MS).await),
    );
}

#[test]
fn cancelled_run_leaves_no_keys() {
    let setup = |seed| CancellationTest {
        release_delay: 100 * MS,
        ..CancellationTest::new(seed)
    };
    assert_cancel_safe(setup, async |redlock| {
        drop(redlock.lock("r").run(async |_| yield_twice().await).await);
    });
}

#[test]
fn release_is_cancel_safe() {
    for_each_cancel_point(|seed, polls, delay| {
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        let done = fixture.poll_and_drop(guard.release(), polls, delay);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys leaked after {polls} polls and {delay:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn lease_release_is_cancel_safe_once_polled() {
    for_each_cancel_point(|seed, polls, delay| {
        let fixture = CancellationTest::new(seed);
        let lease = fixture.acquire().into_lease();
        let done = fixture.poll_and_drop(fixture.redlock.release(&lease), polls, delay);
        if polls > 0 {
            assert!(
                fixture.is_clean(),
                "seed {seed}: keys leaked after {polls} polls and {delay:?}"
            );
        }
        fixture.sim.shutdown();
        done
    });
}

/// A lease does not track pending requests. If its release overtakes a delayed acquire, the key
/// stays until its TTL expires.
#[test]
fn key_set_after_lease_release_expires_with_ttl() {
    let network = Network {
        connections: 3,
        spikes: 0.4,
        max_spike: 50 * MS,
        ..Network::default()
    };
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let fixture = CancellationTest::new(seed);
        fixture.cluster.network(network);
        let acquired = fixture
            .sim
            .block_on(fixture.redlock.lock("r").try_acquire());
        if let Ok(Some(lease)) = acquired.map(|guard| guard.map(Guard::into_lease)) {
            fixture.sim.block_on(fixture.redlock.release(&lease));
        }
        fixture.sim.advance(100 * MS);
        assert!(fixture.sim.block_on(fixture.redlock.flush(FLUSH_TIMEOUT)));
        assert!(
            fixture.keys() < 2,
            "seed {seed}: a quorum still has the key"
        );
        recorder.saw_times("key left", fixture.keys() as u64);
        fixture.sim.advance(TTL);
        assert_eq!(fixture.keys(), 0, "seed {seed}");
        fixture.sim.shutdown();
    });
    scenario.run(50).assert_saw("key left");
}

#[test]
fn cancelled_extend_leaves_guard_unchanged() {
    for_each_cancel_point(|seed, polls, delay| {
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        fixture.sim.advance(TTL / 2);
        let before = guard.lease().valid_until();
        let done = fixture.poll_and_drop(guard.extend(TTL), polls, delay);
        assert!(guard.is_valid());
        if done {
            assert!(guard.lease().valid_until() > before);
        } else {
            assert_eq!(guard.lease().valid_until(), before);
        }
        drop(guard);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys leaked after {polls} polls and {delay:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn lease_can_be_released_after_cancelled_adopt() {
    for_each_cancel_point(|seed, polls, delay| {
        let fixture = CancellationTest::new(seed);
        let lease = fixture.acquire().into_lease();
        let adopted = Rc::new(Cell::new(false));
        let set_adopted = Rc::clone(&adopted);
        let adopt = async {
            // Dropping the guard would release the lock.
            if let Ok(guard) = fixture.redlock.adopt(&lease).await {
                set_adopted.set(true);
                drop(guard.into_lease());
            }
        };
        let done = fixture.poll_and_drop(adopt, polls, delay);
        assert_eq!(done, adopted.get());
        let release = fixture.sim.block_on(fixture.redlock.release(&lease));
        assert!(
            release.is_released(),
            "seed {seed}: lock lost after {polls} polls and {delay:?}"
        );
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys leaked after {polls} polls and {delay:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn guard_can_outlive_its_redlock() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        let CancellationTest {
            sim,
            cluster,
            redlock,
            ..
        } = fixture;
        drop(redlock);
        sim.advance(10 * MS);
        assert!(guard.is_valid());
        drop(guard);
        sim.advance(10 * MS);
        assert!(
            cluster.nodes().iter().all(|node| node.keys().is_empty()),
            "seed {seed}"
        );
        sim.shutdown();
    });
    scenario.run(20);
}

/// Shows that the leak check in the other tests can fail.
#[test]
fn leaked_guard_leaves_its_keys() {
    let fixture = CancellationTest::new(1);
    std::mem::forget(fixture.acquire());
    assert!(!fixture.is_clean());
    fixture.sim.shutdown();
}

/// Yields twice, so that it takes three polls to complete.
async fn yield_twice() {
    for _ in 0..2 {
        let mut yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}

const MS: Duration = Duration::from_millis(1);
const TTL: Duration = Duration::from_secs(10);
