//! Verifies mutual exclusion by checking a recorded history of holds and updates while real Redis
//! servers are paused, killed and restarted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use redlocks::{Redlock, node::Resource, runtime::TokioRuntime};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    history::{History, Outcome, Update},
    server::{Options, Servers},
    timeouts::wait_until,
};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS},
};

/// Repeatedly acquires the lock and increments a counter.
async fn increment_repeatedly(
    name: String,
    redlock: Redlock,
    counter: Arc<AtomicU64>,
    history: History,
    done: Arc<AtomicBool>,
) {
    let lock = redlock.lock("counter");
    let mut timeout = Duration::from_secs(1);
    while !done.load(Ordering::Relaxed) {
        let Ok(guard) = lock.clone().timeout(timeout).await else {
            // The machine may be too slow for this timeout.
            timeout = (2 * timeout).min(LONG / 2);
            continue;
        };
        let valid = || guard.is_valid();
        let Some(hold) = history.begin(&*name, guard.resource(), valid) else {
            continue;
        };
        let read = counter.load(Ordering::SeqCst);
        tokio::time::sleep(MS).await;
        if hold.confirm(valid) {
            counter.store(read + 1, Ordering::SeqCst);
            let resource = guard.resource().clone();
            history.update(Update::new(&*name, resource, read, Outcome::Done));
        }
        guard.release().await;
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

// The clients need a short node timeout to get past paused servers, and an overloaded machine can't
// meet it.
also_with_mixed_libraries!(
    #[ignore = "slow"]
    mutual_exclusion_holds_across_server_pauses_and_restarts,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn mutual_exclusion_holds_across_server_pauses_and_restarts(libraries: Libraries) {
    // Without persistence, a restarted server would lose its locks.
    let mut servers = Servers::with(5, &Options::new().persistent()).unwrap();
    let history = History::new(Arc::new(TokioRuntime::new()));
    let counter = Arc::new(AtomicU64::new(0));
    let done = Arc::new(AtomicBool::new(false));
    let nodes = libraries.nodes(servers.urls());
    let clients: Vec<_> = (0..6)
        .map(|client| {
            let redlock = libraries.with_short_timeout(&servers);
            let counter = Arc::clone(&counter);
            let history = history.clone();
            let done = Arc::clone(&done);
            tokio::spawn(increment_repeatedly(
                format!("client {client}"),
                redlock,
                counter,
                history,
                done,
            ))
        })
        .collect();
    // Only two servers are down at a time, so there is always a quorum. Each server is paused once
    // and killed once.
    for stopped in 0..5 {
        let killed = (stopped + 2) % 5;
        servers[stopped].suspend();
        servers[killed].kill();
        tokio::time::sleep(150 * MS).await;
        servers[stopped].resume();
        tokio::task::block_in_place(|| servers[killed].restart()).unwrap();
        tokio::time::sleep(100 * MS).await;
        // Let the clients recover before the next fault, however slow the machine is.
        let before = history.holds();
        for holds in before..=before + 10 {
            wait_until("the lock is acquired again", async || {
                history.holds() > holds
            })
            .await;
        }
    }
    done.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    history
        .scan(&nodes, &[Resource::new("counter").unwrap()])
        .await;
    assert_eq!(history.check(), []);
    let holds = history.holds();
    assert!(holds > 50, "the lock was held only {holds} times");
}
