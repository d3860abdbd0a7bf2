//! More calls than a lock can serve. Each holds it for 1 ms, and has a timeout of 100 ms. The nodes
//! are 1 ms away.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redlock_core::{Error, Guard, Redlock};

use crate::harness::{Fleet, Log, MS, SECOND};

type Call = fn(&Redlock) -> BoxFuture<'static, Result<Guard, Error>>;

/// Ten times the load that a lock can serve leaves at least 80 % of its highest rate.
#[test]
#[ignore = "slow"]
fn an_overloaded_lock_keeps_its_rate() {
    let lock: Call = |redlock| redlock.lock("r").into_future();
    let permit: Call = |redlock| {
        let semaphore = redlock.semaphore("s", 1);
        async move { semaphore.acquire().await }.boxed()
    };
    let write: Call = |redlock| {
        let rw_lock = redlock.rw_lock("s");
        async move { rw_lock.write().await }.boxed()
    };
    let labelled: Call = |redlock| {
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
        ("semaphore with a label for each call", labelled),
        ("writer", write),
    ];
    for (name, call) in calls {
        for (nodes, processes) in [(1, 1), (3, 1), (1, 4), (3, 4)] {
            let successes = |calls| successes(call, nodes, processes, calls);
            let highest = [80, 150, 300].map(successes).into_iter().max().unwrap_or(0);
            let overloaded = successes(10 * highest.max(1));
            let result = format!(
                "{name}, {nodes} nodes, {processes} processes: \
                 at most {highest} a second, {overloaded} at ten times that load"
            );
            println!("{result}");
            assert!(highest >= 75 && overloaded * 10 >= highest * 8, "{result}");
        }
    }
}

/// Makes this many calls at random times within about a second, and returns how many have succeeded
/// by then.
fn successes(call: Call, nodes: usize, processes: usize, calls: u32) -> u32 {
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
