//! Verifies the throughput of a single overloaded lock on simulated nodes with 1 ms of latency.
//! Each caller holds the lock for 1 ms and has a 100 ms timeout.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{Error, Guard, Redlock};

use crate::harness::{Fleet, Log, MS, SECOND};

type Call = fn(&Redlock) -> BoxFuture<'static, Result<Guard, Error>>;

/// At ten times its capacity, a lock sustains at least 80% of its peak throughput.
#[test]
#[ignore = "slow"]
fn overloaded_lock_keeps_throughput() {
    let lock: Call = |redlock| redlock.lock("r").into_future();
    let permit: Call = |redlock| {
        let semaphore = redlock.semaphore("s", 1);
        async move { semaphore.acquire().await }.boxed()
    };
    let write: Call = |redlock| {
        let rw_lock = redlock.rw_lock("s");
        async move { rw_lock.write().await }.boxed()
    };
    let labeled: Call = |redlock| {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        let label = CALLS.fetch_add(1, Ordering::Relaxed).to_string();
        let semaphore = redlock
            .semaphore("s", 1)
            .configure_lock(|lock| lock.owner(label));
        async move { semaphore.acquire().await }.boxed()
    };
    let calls = [
        ("lock", lock),
        ("semaphore", permit),
        ("semaphore with per-call labels", labeled),
        ("writer", write),
    ];
    for (name, call) in calls {
        for (nodes, processes) in [(1, 1), (3, 1), (1, 4), (3, 4)] {
            let count_successes = |calls| count_successes(call, nodes, processes, calls);
            let peak = [80, 150, 300]
                .map(count_successes)
                .into_iter()
                .max()
                .unwrap_or(0);
            let overloaded = count_successes(10 * peak.max(1));
            let summary = format!(
                "{name}, {nodes} nodes, {processes} processes: \
                 {peak} locks/s at peak, {overloaded} at ten times that load"
            );
            println!("{summary}");
            assert!(peak >= 75 && overloaded * 10 >= peak * 8, "{summary}");
        }
    }
}

/// Spreads `calls` calls randomly over about a second, and returns how many succeeded in that time.
fn count_successes(call: Call, nodes: usize, processes: usize, calls: u32) -> u32 {
    let fleet = Fleet::new(nodes, MS);
    let build = |_| {
        fleet
            .builder(Duration::ZERO)
            .timeout(100 * MS)
            .build()
            .unwrap()
    };
    let redlocks: Vec<_> = (0..processes).map(build).collect();
    let log = Log::default();
    for (_, redlock) in (0..calls).zip(redlocks.iter().cycle()) {
        let acquire = call(redlock);
        let sim = fleet.sim.clone();
        let log = log.clone();
        fleet.spawn(async move {
            if let Ok(_guard) = acquire.await {
                log.add(());
                sim.sleep(MS).await;
            }
        });
        fleet.sim.advance(
            fleet
                .sim
                .random()
                .between(Duration::ZERO, 2 * SECOND / calls),
        );
    }
    u32::try_from(log.len()).unwrap()
}
