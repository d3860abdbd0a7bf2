//! Demonstrates in the simulator what works, and what doesn't, while processes with different node
//! lists run side by side.

use std::time::Duration;

use redlock_core::{Error, Fence, Redlock};
use redlock_testkit::{SimCluster, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use super::{A, B, C, D, NodeList, TTL, WINDOW, process::Process};
use crate::harness::{Log, MS, SECOND, ShutDownOnDrop};

#[test]
fn try_acquire_with_longer_list_errors_on_held_lock() {
    let nodes = Nodes::new();
    let old = nodes.redlock(&[A]);
    let new = nodes.redlock(&[A, B]);
    nodes.sim.block_on(async {
        // Measure the round-trip time first, or the attempt wouldn't wait for the second response.
        new.lock("s").await.unwrap().release().await;
        let _guard = old.lock("r").await.unwrap();
        let start = nodes.sim.now();
        let error = new.lock("r").try_acquire().await.unwrap_err();
        assert!(matches!(error, Error::AttemptRefused(_)), "{error}");
        assert!(error.is_contended());
        let elapsed = nodes.sim.now().duration_since(start);
        assert!((SECOND..6 * SECOND).contains(&elapsed), "{elapsed:?}");
    });
}

#[test]
fn lease_is_lost_when_adopted_with_longer_list() {
    for short in [&[A], &[B]] {
        let nodes = Nodes::new();
        let short = nodes.redlock(short);
        let long = nodes.redlock(&[A, B]);
        nodes.sim.block_on(async {
            let lease = long.lock("r").await.unwrap().into_lease();
            assert!(short.adopt(&lease).await.is_ok());

            let lease = short.lock("s").await.unwrap().into_lease();
            let error = long.adopt(&lease).await.unwrap_err();
            assert!(matches!(error, Error::Lost { .. }), "{error}");
            assert!(long.flush(FLUSH_TIMEOUT).await);
            assert!(short.lock("s").try_acquire().await.unwrap().is_some());
        });
    }
}

#[test]
fn job_does_not_rerun_when_only_marked_node_is_slow() {
    let nodes = Nodes::new();
    let old = Process::new(&nodes.sim, &nodes.cluster, &[A, B]);
    old.links[B].extra_latency(150 * MS);
    nodes.sim.block_on(async {
        for (redlock, expected) in [(nodes.redlock(&[B]), Some(())), (old.redlock, None)] {
            let once = redlock.once("report", 1, 10 * WINDOW);
            let once = once.configure_lock(|lock| lock.ttl(5 * TTL));
            let ran = once.run(async |_| Ok::<_, Error>(())).await;
            assert_eq!(ran.unwrap(), expected);
        }
    });
}

#[test]
fn four_nodes_tolerate_one_failure_and_two_nodes_none() {
    let is_available = |list: NodeList, failed: NodeList| {
        let nodes = Nodes::new();
        for &node in failed {
            nodes.cluster.nodes()[node].crash();
        }
        let lock = nodes.redlock(list).lock("r");
        nodes.sim.block_on(lock.try_acquire()).is_ok()
    };
    assert!(!is_available(&[A, B], &[A]));
    assert!(is_available(&[A, B, C, D], &[A]));
    assert!(!is_available(&[A, B, C, D], &[A, B]));
}

#[test]
fn fencing_token_on_new_node_increases_only_after_clock_skew_elapses() {
    for (delay, increases) in [(9 * SECOND, false), (11 * SECOND, true)] {
        let nodes = Nodes::new();
        nodes.cluster.nodes()[A].step_clock_forward(10 * SECOND);
        let old = nodes.fence(&[A]);
        nodes.sim.advance(delay);
        assert_eq!(nodes.fence(&[B]) > old, increases, "{delay:?}");
    }
}

#[test]
fn stale_fencing_counter_catches_up_with_clock() {
    let nodes = Nodes::new();
    nodes.fence(&[A, B]);
    nodes.fence(&[A]);
    let old = nodes.fence(&[A]);
    assert!(nodes.fence(&[B]) > old);
}

#[test]
fn lock_is_fair_with_even_node_count() {
    let lists: [NodeList; 2] = [&[A, B], &[A, B, C, D]];
    for list in lists {
        let waited = max_turns_waited([list; 6], 10 * MS);
        assert!(
            waited.iter().all(|turns| *turns <= MAX_FAIR_GAP),
            "{waited:?}"
        );
    }
}

/// A lock held on one of two nodes looks like a split vote, but the waiter cuts its backoff short
/// when it's notified of its turn.
#[test]
fn waiter_with_longer_list_is_served_fairly() {
    let waited = max_turns_waited([&[A, B], &[A], &[A], &[A], &[A], &[A]], 300 * MS);
    assert!(waited[0] <= MAX_FAIR_GAP, "{waited:?}");
}

/// Runs six processes that contend for one lock in a loop. Returns, for each process, the longest
/// run of acquisitions by the others.
fn max_turns_waited(lists: [NodeList; 6], hold: Duration) -> [usize; 6] {
    let nodes = Nodes::new();
    let turns = Log::default();
    for (process, list) in lists.into_iter().enumerate() {
        let lock = nodes.redlock(list).lock("r").timeout(3600 * SECOND);
        let sim = nodes.sim.clone();
        let turns = turns.clone();
        let task = async move {
            loop {
                let guard = lock.clone().await.unwrap();
                turns.add(process);
                sim.sleep(hold).await;
                guard.release().await;
            }
        };
        nodes.sim.spawn(task).unwrap();
    }
    nodes.sim.advance(300 * hold);
    let turns = turns.take();
    assert!(turns.len() >= 60, "only {} acquisitions", turns.len());
    std::array::from_fn(|process| {
        let gaps = turns.split(|turn| *turn == process);
        gaps.map(<[usize]>::len).max().unwrap()
    })
}

/// The lock counts as fair if the other five processes get at most two turns each while one waits.
const MAX_FAIR_GAP: usize = 10;

struct Nodes {
    sim: SimRuntime,
    cluster: SimCluster,
    _shut_down: ShutDownOnDrop,
}

impl Nodes {
    fn new() -> Self {
        let sim = SimRuntime::new(1);
        Self {
            cluster: SimCluster::new(&sim, 4),
            _shut_down: ShutDownOnDrop(sim.clone()),
            sim,
        }
    }

    fn redlock(&self, list: NodeList) -> Redlock {
        Process::new(&self.sim, &self.cluster, list).redlock
    }

    /// Acquires and releases the lock in a new process, and returns the fencing token.
    fn fence(&self, list: NodeList) -> Fence {
        let redlock = self.redlock(list);
        self.sim.block_on(async {
            let guard = redlock.lock("r").fenced().await.unwrap();
            let fence = guard.fence();
            guard.release().await;
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
            fence
        })
    }
}
