//! Clients leave no threads or connections behind.
//!
//! This test is a program of its own, because it counts the threads of its process.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use redlocks::Renewal;
use redlocks_tests::store::Store;
use tokio::time::sleep;

#[tokio::test]
#[ignore = "slow"]
async fn a_thousand_clients_leave_no_thread_or_connection() {
    // PostgreSQL starts a process for each connection, so it gets fewer of the clients.
    for (store, clients) in Store::both().unwrap().iter().zip([1_000, 50]) {
        let started = Instant::now();
        for number in 0..clients {
            let redlock = redlocks::open(store.url()).unwrap();
            let lock = redlock
                .lock(number.to_string())
                .renewal(Renewal::every(10 * PAUSE));
            let guard = lock.await.unwrap();
            assert!(our_threads() > 0);
            // The first client is blocked until its thread has connected too.
            while number == 0 && store.connections().unwrap() < 2 {
                guard.check().unwrap();
                thread::sleep(PAUSE);
            }
        }
        while our_threads() + store.connections().unwrap() > 0 {
            assert!(
                started.elapsed() < LONG,
                "{} threads are left",
                our_threads()
            );
            sleep(PAUSE).await;
        }
    }
}

fn our_threads() -> usize {
    fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok())
        .filter(|name| name.trim() == "redlocks")
        .count()
}

const PAUSE: Duration = Duration::from_millis(10);
const LONG: Duration = Duration::from_secs(180);
