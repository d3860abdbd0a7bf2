//! Verifies the simulator's deterministic scheduling, virtual time and per-client clocks.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use redlock_core::{Capability, Redlock, Resource};

use super::*;
use crate::MemoryNode;

const MS: Duration = Duration::from_millis(1);

type SharedList<T> = Arc<Mutex<Vec<T>>>;

fn task_order(seed: u64) -> (Vec<u32>, u64) {
    let sim = SimRuntime::new(seed);
    let finished: SharedList<u32> = Arc::default();
    for task in 0..8 {
        let finished = Arc::clone(&finished);
        let timer = sim.sleep(MS);
        sim.spawn(async move {
            timer.await;
            finished.lock().unwrap().push(task);
        })
        .unwrap();
    }
    sim.run_until_idle();
    let order = finished.lock().unwrap().clone();
    (order, sim.log_hash())
}

#[test]
fn seed_determines_task_order() {
    assert_eq!(task_order(1), task_order(1));
    let orders: std::collections::BTreeSet<_> = (0..20).map(task_order).collect();
    assert_eq!(orders.len(), 20);
}

#[test]
fn clock_jumps_to_the_next_timer() {
    let sim = SimRuntime::new(0);
    let start = sim.now();
    let long = sim.sleep(3600 * 1000 * MS);
    let short = sim.sleep(5 * MS);
    sim.block_on(async {
        futures::future::select(pin!(long), pin!(short)).await;
    });
    assert_eq!(sim.now().duration_since(start), 5 * MS);
    sim.run_until_idle();
    assert_eq!(
        sim.now().duration_since(start),
        5 * MS,
        "dropping a timer cancels it"
    );
}

#[test]
fn advance_runs_only_events_that_are_due() {
    let sim = SimRuntime::new(0);
    let fired: Arc<AtomicU32> = Arc::default();
    let start = sim.now();
    for at in [1, 10, 11] {
        let fired = Arc::clone(&fired);
        sim.at(start.saturating_add(at * MS), move || {
            fired.fetch_add(1, Ordering::Relaxed);
        });
    }
    sim.advance(10 * MS);
    assert_eq!(fired.load(Ordering::Relaxed), 2);
    assert_eq!(sim.now().duration_since(start), 10 * MS);
}

#[test]
fn frozen_client_pauses_while_others_continue() {
    let sim = SimRuntime::new(0);
    let frozen = sim.client();
    let other = sim.client();
    let woken: SharedList<(&str, Duration)> = Arc::default();
    let start = sim.now();
    for (name, client) in [("frozen", &frozen), ("other", &other)] {
        let woken = Arc::clone(&woken);
        let sim = sim.clone();
        let timer = client.sleep(5 * MS);
        client
            .spawn(async move {
                timer.await;
                woken
                    .lock()
                    .unwrap()
                    .push((name, sim.now().duration_since(start)));
            })
            .unwrap();
    }
    frozen.freeze(20 * MS);
    frozen.freeze(10 * MS);
    sim.run_until_idle();
    assert_eq!(
        *woken.lock().unwrap(),
        [("other", 5 * MS), ("frozen", 20 * MS)]
    );
    sim.shutdown();
}

#[test]
fn each_client_has_its_own_clock() {
    let sim = SimRuntime::new(0);
    let fast = sim.client();
    let slow = sim.client();
    fast.set_clock_rate(2.0);
    slow.set_clock_rate(0.5);
    let start = [fast.now(), slow.now()];
    let true_start = sim.now();
    assert_ne!(start[0], start[1]);
    sim.block_on(fast.sleep(10 * MS));
    assert_eq!(sim.now().duration_since(true_start), 5 * MS);
    sim.block_on(slow.sleep(10 * MS));
    assert_eq!(sim.now().duration_since(true_start), 25 * MS);
    assert_eq!(fast.now().duration_since(start[0]), 50 * MS);
    assert_eq!(
        slow.true_time(start[1].saturating_add(10 * MS)),
        true_start.saturating_add(20 * MS)
    );
}

#[test]
fn no_timer_fires_on_a_stopped_clock() {
    let sim = SimRuntime::new(0);
    let client = sim.client();
    client.set_clock_rate(0.0);
    let woken: Arc<AtomicU32> = Arc::default();
    let count = Arc::clone(&woken);
    let timer = client.sleep(10 * MS);
    client
        .spawn(async move {
            timer.await;
            count.fetch_add(1, Ordering::Relaxed);
        })
        .unwrap();
    let watched = sim.clone();
    sim.after_each_step(move || assert!(watched.steps() < 10, "task is busy-looping"));
    sim.run_until_idle();
    assert_eq!(woken.load(Ordering::Relaxed), 0);
    sim.shutdown();
}

#[test]
fn invalid_clock_rates_panic() {
    let sim = SimRuntime::new(0);
    let client = sim.client();
    let node = MemoryNode::new("n", sim.to_runtime());
    for rate in [-1.0, f64::NEG_INFINITY, f64::INFINITY, f64::NAN] {
        let set: [Box<dyn Fn()>; 2] = [
            Box::new(|| client.set_clock_rate(rate)),
            Box::new(|| node.set_clock_rate(rate)),
        ];
        for set in set {
            let panic = catch_unwind(AssertUnwindSafe(set)).unwrap_err();
            let message = panic.downcast::<String>().unwrap();
            assert_eq!(*message, format!("{rate} is not a valid clock rate"));
        }
    }
    let reading = client.now();
    let start = sim.now();
    sim.advance(10 * MS);
    assert_eq!(
        (
            client.now().duration_since(reading),
            sim.now().duration_since(start)
        ),
        (10 * MS, 10 * MS)
    );
}

#[test]
fn clock_jump_does_not_affect_timers() {
    let sim = SimRuntime::new(0);
    let client = sim.client();
    let start = sim.now();
    let reading = client.now();
    let mut timer = pin!(client.sleep(20 * MS));
    assert!(
        sim.block_on(futures::future::poll_immediate(&mut timer))
            .is_none()
    );
    client.step_clock_forward(15 * MS);
    assert_eq!(client.now().duration_since(reading), 15 * MS);
    sim.block_on(timer);
    assert_eq!(sim.now().duration_since(start), 20 * MS);
    assert_eq!(client.now().duration_since(reading), 35 * MS);
}

#[test]
fn hooks_run_after_each_step_and_cause_no_stalls() {
    let sim = SimRuntime::new(0);
    let client = sim.client();
    sim.stalls(1.0, 10 * MS);
    let calls: Arc<AtomicU32> = Arc::default();
    let count = Arc::clone(&calls);
    let clocks = (sim.clone(), client.clone());
    sim.after_each_step(move || {
        count.fetch_add(1, Ordering::Relaxed);
        let before = clocks.0.now();
        let _ = clocks.1.now();
        assert_eq!(clocks.0.now(), before);
    });
    sim.block_on(async {
        let before = sim.now();
        let _ = client.now();
        assert!(
            sim.now() > before,
            "reading the client's clock should stall"
        );
        sim.sleep(MS).await;
    });
    assert_eq!(u64::from(calls.load(Ordering::Relaxed)), sim.steps());
    assert_eq!(sim.steps(), 3);
    sim.shutdown();
}

#[test]
fn steps_take_the_configured_time() {
    let sim = SimRuntime::new(3);
    sim.step_time(MS);
    let start = sim.now();
    sim.block_on(async {});
    let elapsed = sim.now().duration_since(start);
    assert!(elapsed > Duration::ZERO && elapsed <= MS);
}

#[test]
#[should_panic(expected = "deadlock: all tasks are blocked and no timers are pending")]
fn deadlock_panics() {
    SimRuntime::new(0).block_on(std::future::pending::<()>());
}

#[test]
fn far_future_timer_never_fires() {
    let sim = SimRuntime::new(0);
    let shared = sim.to_runtime();
    sim.spawn(shared.sleep_until(Moment::from_duration(Duration::MAX)))
        .unwrap();
    sim.run_until_idle();
    assert!(sim.now() < Moment::from_duration(Duration::from_secs(3601)));
    sim.shutdown();
}

#[test]
fn shutdown_drops_all_tasks_and_rejects_new_ones() {
    let sim = SimRuntime::new(0);
    let value = Arc::new(());
    let owned = Arc::clone(&value);
    sim.spawn(async move {
        std::future::pending::<()>().await;
        drop(owned);
    })
    .unwrap();
    sim.run_until_idle();
    sim.shutdown();
    assert_eq!(Arc::strong_count(&value), 1);
    assert_eq!(sim.spawn(async {}), Err(NoRuntime));
}

#[test]
fn log_messages_change_the_hash_and_can_be_recorded() {
    let hash = |message: &str| {
        let sim = SimRuntime::new(0);
        sim.record_log();
        sim.log(format_args!("{message}"));
        (sim.log_hash(), sim.log_lines())
    };
    assert_eq!(hash("a"), hash("a"));
    assert_ne!(hash("a").0, hash("b").0);
    assert!(hash("a").1[0].ends_with(" ms  a"));
}

#[test]
fn fencing_works_over_the_simulated_network() {
    let sim = SimRuntime::new(0);
    let cluster = SimCluster::new(&sim, 3);
    let resource = Resource::new("r").unwrap();
    let redlock = || {
        let client = sim.client();
        Redlock::builder()
            .nodes(cluster.links())
            .runtime(client.to_runtime())
            .build()
    };
    let lock = redlock().unwrap().lock("r").fenced();
    let mut fences = Vec::new();
    for _ in 0..2 {
        let guard = sim.block_on(lock.try_acquire()).unwrap().unwrap();
        fences.push(guard.fence());
        // Give the last node time to respond.
        sim.block_on(sim.sleep(1000 * MS));
        sim.block_on(guard.release());
        let raised: u64 = cluster
            .nodes()
            .iter()
            .map(|node| node.calls().raise_fence)
            .sum();
        assert!(
            raised > 0,
            "clock-seeded counters should differ and need raising"
        );
        cluster.nodes().iter().for_each(MemoryNode::reset_calls);
    }
    assert!(fences[1] > fences[0]);
    let confirmed = cluster
        .nodes()
        .iter()
        .filter(|node| node.counter(&resource) == Some(fences[1]));
    assert!(confirmed.count() >= 2);
    cluster.nodes()[1].disable(Capability::Fencing);
    let error = sim.block_on(lock.try_acquire()).unwrap_err();
    assert_eq!(error.to_string(), "node-2 does not support fencing tokens");
}

#[test]
fn advance_does_not_overshoot_for_frozen_client() {
    let sim = SimRuntime::new(1);
    let frozen = sim.client();
    frozen.freeze(1000 * MS);
    frozen.spawn(async {}).unwrap();
    let start = sim.now();
    sim.advance(MS);
    assert_eq!(sim.now().duration_since(start), MS);
}
