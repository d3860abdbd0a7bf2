//! What changes while processes with different lists run side by side.

use std::time::Duration;

use redlock_core::{Error, Fence, Redlock};
use redlock_testkit::{SimCluster, SimRuntime};
use redlocks_tests::FLUSH_TIMEOUT;

use super::{A, B, C, D, List, TTL, WINDOW, process::Process};
use crate::harness::{Log, MS, SECOND, ShutDownOnDrop, print_uncaptured};

#[test]
fn a_try_with_the_longer_list_returns_an_error_for_a_held_lock() {
    let nodes = Nodes::new();
    let old = nodes.redlock(&[A]);
    let new = nodes.redlock(&[A, B]);
    nodes.sim.block_on(async {
        // Without a measured round trip, the attempt would not wait for the second answer.
        new.lock("s").await.unwrap().release().await;
        let _guard = old.lock("r").await.unwrap();
        let start = nodes.sim.now();
        let error = new.lock("r").try_acquire().await.unwrap_err();
        assert!(matches!(error, Error::Contended(_)), "{error}");
        assert!(error.is_contended());
        let took = nodes.sim.now().duration_since(start);
        assert!((SECOND..6 * SECOND).contains(&took), "{took:?}");
    });
}

#[test]
fn a_lease_is_lost_if_a_process_with_the_longer_list_adopts_it() {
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
fn a_job_is_not_repeated_if_the_only_node_with_its_mark_is_slow() {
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
    let is_available = |list: List, failed: List| {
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
fn a_new_counter_is_larger_only_after_the_clock_difference() {
    for (pause, grows) in [(9 * SECOND, false), (11 * SECOND, true)] {
        let nodes = Nodes::new();
        nodes.cluster.nodes()[A].step_clock_forward(10 * SECOND);
        let old = nodes.fence(&[A]);
        nodes.sim.advance(pause);
        assert_eq!(nodes.fence(&[B]) > old, grows, "{pause:?}");
    }
}

#[test]
fn a_counter_that_has_missed_tokens_catches_up_with_the_clock() {
    let nodes = Nodes::new();
    nodes.fence(&[A, B]);
    nodes.fence(&[A]);
    let old = nodes.fence(&[A]);
    assert!(nodes.fence(&[B]) > old);
}

#[test]
fn waiters_take_turns_on_an_even_number_of_nodes() {
    let lists: [List; 2] = [&[A, B], &[A, B, C, D]];
    for list in lists {
        let passed = turns_passed([list; 6], 10 * MS);
        assert!(passed.iter().all(|turns| *turns <= IN_ORDER), "{passed:?}");
    }
}

/// A lock on one of two nodes looks like a split vote, but the waiter ends its pause when it is
/// called.
#[test]
fn a_waiter_with_the_longer_list_keeps_its_turn() {
    let passed = turns_passed([&[A, B], &[A], &[A], &[A], &[A], &[A]], 300 * MS);
    assert!(passed[0] <= IN_ORDER, "{passed:?}");
}

#[test]
#[ignore = "prints the measurements for the book"]
fn print_turns_passed() {
    let changes: [(List, List); 2] = [(&[A], &[A, B]), (&[A, B, C], &[A, B, C, D])];
    for (short, long) in changes {
        for count in [1, 3] {
            let mut lists = [short; 6];
            lists[..count].fill(long);
            for hold in [10 * MS, 300 * MS] {
                let passed = turns_passed(lists, hold);
                print_uncaptured(format_args!("{lists:?}, held for {hold:?}: {passed:?}"));
            }
        }
    }
}

/// Six processes take one lock again and again. Returns, for each of them, the most turns that the
/// others had between two of its own.
fn turns_passed(lists: [List; 6], hold: Duration) -> [usize; 6] {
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
    assert!(turns.len() >= 60, "only {} turns", turns.len());
    std::array::from_fn(|process| {
        let gaps = turns.split(|turn| *turn == process);
        gaps.map(<[usize]>::len).max().unwrap()
    })
}

/// The order is kept if none of the five other processes has more than two turns in between.
const IN_ORDER: usize = 10;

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

    fn redlock(&self, list: List) -> Redlock {
        Process::new(&self.sim, &self.cluster, list).redlock
    }

    /// Locks a resource once in a new process, and returns the fencing token.
    fn fence(&self, list: List) -> Fence {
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
