//! The future of each operation is dropped at every possible point. No key may be left.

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

/// Three nodes and a client, for one attempt.
struct CancellationTest {
    sim: SimRuntime,
    cluster: SimCluster,
    redlock: Redlock,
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

    /// Another client holds the lock for some milliseconds.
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

    /// Polls the operation at most this often, and drops it after a pause. Returns whether it has
    /// completed.
    fn poll_and_drop<T>(
        &self,
        operation: impl Future<Output = T>,
        polls: u32,
        pause: Duration,
    ) -> bool {
        self.sim.block_on(async {
            let mut operation = pin!(operation);
            let done = poll_times(operation.as_mut(), polls).await;
            self.sim.sleep(pause).await;
            done.is_some()
        })
    }

    /// Waits for the cleanup, and returns whether no key is left. The cleanup must not wait for the
    /// keys to expire.
    fn is_clean(&self) -> bool {
        let start = self.sim.now();
        self.sim.block_on(async {
            // After this pause, the other client has released the lock.
            self.sim.sleep(30 * MS).await;
            assert!(self.redlock.flush(FLUSH_TIMEOUT).await);
        });
        let took = self.sim.now().duration_since(start);
        assert!(took < 100 * MS, "cleanup took {took:?}");
        self.keys() == 0
    }
}

/// `None` if the future was still pending at the last poll.
async fn poll_times<F: Future>(mut future: Pin<&mut F>, polls: u32) -> Option<F::Output> {
    let mut left = polls;
    poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Calls `operation` with 0, 1, 2 and more polls until it completes, with several seeds and several
/// pauses between the last poll and the drop.
fn at_every_point(operation: impl Fn(u64, u32, Duration) -> bool + Sync) {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        for pause in [Duration::ZERO, MS / 2, 3 * MS] {
            let polls = (0..).find(|&polls| operation(seed, polls, pause)).unwrap();
            if polls > 2 {
                recorder.saw("more than two polls");
            }
        }
    });
    scenario.run(10).expect_any("more than two polls");
}

/// Checks that the operation leaves no key, wherever it is dropped.
fn expect_no_keys(fixture: fn(u64) -> CancellationTest, operation: impl AsyncFn(&Redlock) + Sync) {
    at_every_point(|seed, polls, pause| {
        let fixture = fixture(seed);
        let done = fixture.poll_and_drop(operation(&fixture.redlock), polls, pause);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys after {polls} polls and {pause:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn a_dropped_try_acquire_leaves_no_key() {
    expect_no_keys(CancellationTest::new, async |redlock| {
        drop(redlock.lock("r").try_acquire().await)
    });
}

#[test]
fn a_dropped_acquire_leaves_no_key() {
    expect_no_keys(CancellationTest::new, async |redlock| {
        drop(redlock.lock("r").await)
    });
    expect_no_keys(
        |seed| CancellationTest::new(seed).contended(),
        async |redlock| drop(redlock.lock("r").await),
    );
}

#[test]
fn a_dropped_acquire_with_a_timeout_leaves_no_key() {
    expect_no_keys(
        |seed| CancellationTest::new(seed).contended(),
        async |redlock| drop(redlock.lock("r").timeout(60 * MS).await),
    );
}

#[test]
fn a_dropped_run_leaves_no_key() {
    expect_no_keys(CancellationTest::new, async |redlock| {
        drop(redlock.lock("r").run(async |_| yield_twice().await).await);
    });
}

#[test]
fn a_dropped_release_leaves_no_key() {
    at_every_point(|seed, polls, pause| {
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        let done = fixture.poll_and_drop(guard.release(), polls, pause);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys after {polls} polls and {pause:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn a_dropped_release_of_a_lease_leaves_no_key() {
    at_every_point(|seed, polls, pause| {
        let fixture = CancellationTest::new(seed);
        let lease = fixture.acquire().into_lease();
        let done = fixture.poll_and_drop(fixture.redlock.release(&lease), polls, pause);
        if polls > 0 {
            assert!(
                fixture.is_clean(),
                "seed {seed}: keys after {polls} polls and {pause:?}"
            );
        }
        fixture.sim.shutdown();
        done
    });
}

/// A lease does not track pending requests. If its release overtakes a delayed acquire, the key
/// stays until its TTL expires.
#[test]
fn a_vote_after_the_release_of_a_lease_expires_with_its_ttl() {
    let delays = Network {
        connections: 3,
        spikes: 0.4,
        max_spike: 50 * MS,
        ..Network::default()
    };
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let fixture = CancellationTest::new(seed);
        fixture.cluster.network(delays);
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
            "seed {seed}: a majority of the nodes has the key"
        );
        recorder.saw_times("key left", fixture.keys() as u64);
        fixture.sim.advance(TTL);
        assert_eq!(fixture.keys(), 0, "seed {seed}");
        fixture.sim.shutdown();
    });
    scenario.run(50).expect_any("key left");
}

#[test]
fn a_dropped_extend_does_not_change_the_guard() {
    at_every_point(|seed, polls, pause| {
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        fixture.sim.advance(TTL / 2);
        let before = guard.lease().valid_until();
        let done = fixture.poll_and_drop(guard.extend(TTL), polls, pause);
        assert!(guard.is_valid());
        if done {
            assert!(guard.lease().valid_until() > before);
        } else {
            assert_eq!(guard.lease().valid_until(), before);
        }
        drop(guard);
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys after {polls} polls and {pause:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn a_lease_can_be_released_after_a_dropped_adopt() {
    at_every_point(|seed, polls, pause| {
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
        let done = fixture.poll_and_drop(adopt, polls, pause);
        assert_eq!(done, adopted.get());
        let release = fixture.sim.block_on(fixture.redlock.release(&lease));
        assert!(
            release.is_released(),
            "seed {seed}: lost after {polls} polls and {pause:?}"
        );
        assert!(
            fixture.is_clean(),
            "seed {seed}: keys after {polls} polls and {pause:?}"
        );
        fixture.sim.shutdown();
        done
    });
}

#[test]
fn a_guard_can_outlive_its_redlock() {
    let scenario = scripted(|recorder| {
        let seed = recorder.seed();
        let fixture = CancellationTest::new(seed);
        let guard = fixture.acquire();
        let CancellationTest {
            sim,
            cluster,
            redlock,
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

/// Shows that the other tests can fail.
#[test]
fn a_forgotten_guard_leaves_its_keys() {
    let fixture = CancellationTest::new(1);
    std::mem::forget(fixture.acquire());
    assert!(!fixture.is_clean());
    fixture.sim.shutdown();
}

/// A body that needs three polls.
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
