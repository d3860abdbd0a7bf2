//! Verifies mutual exclusion and cleanup under heavy contention while real Redis servers are
//! paused, killed and restarted.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlocks::Redlock;
use redlocks_tests::{
    FLUSH_TIMEOUT,
    server::{Options, Server, Servers},
    timeouts::wait_until,
};
use tokio::{runtime::Handle, task::JoinSet};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS, count_keys, five_servers},
};

/// State shared by all tasks.
#[derive(Default)]
struct Shared {
    holders: [AtomicU32; RESOURCES],
    acquired: AtomicU64,
    done: AtomicBool,
}

impl Shared {
    fn acquired(&self) -> u64 {
        self.acquired.load(Ordering::Relaxed)
    }
}

/// Statistics collected by one task.
#[derive(Default)]
struct TaskResult {
    timeouts: u64,
    /// The most that any wait overran its timeout.
    max_overrun: Duration,
    overlaps: u64,
}

impl TaskResult {
    fn add(&mut self, other: &Self) {
        self.timeouts += other.timeouts;
        self.overlaps += other.overlaps;
        self.max_overrun = self.max_overrun.max(other.max_overrun);
    }
}

async fn work(task: usize, redlock: Redlock, shared: Arc<Shared>) -> TaskResult {
    let mut result = TaskResult::default();
    let mut round = task;
    let mut timeout = INITIAL_TIMEOUT;
    while !shared.done.load(Ordering::Relaxed) {
        round += 1;
        let lock = redlock.lock(format!("soak:{}", round % RESOURCES));
        let start = Instant::now();
        let outcome = lock.clone().timeout(timeout).await;
        result.max_overrun = result
            .max_overrun
            .max(start.elapsed().saturating_sub(timeout));
        let Ok(guard) = outcome else {
            result.timeouts += 1;
            // On a slow machine, each task could reach the front of its queue with too little time
            // left for an attempt.
            timeout = (2 * timeout).min(LONG / 2);
            continue;
        };
        shared.acquired.fetch_add(1, Ordering::Relaxed);
        let holders = &shared.holders[round % RESOURCES];
        let others = holders.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(MS).await;
        // An overlap is an error only if the lock is still valid.
        result.overlaps += u64::from(others > 0 && guard.is_valid());
        holders.fetch_sub(1, Ordering::SeqCst);
        guard.release().await;
    }
    result
}

/// Pauses one server and kills another in each round, restoring both before the next. Returns the
/// number of rounds.
pub(super) async fn inject_failures(
    servers: &mut Servers,
    should_continue: impl Fn() -> bool,
) -> u32 {
    let mut rounds = 0;
    while should_continue() {
        fail_two_servers(servers, rounds).await;
        rounds += 1;
    }
    rounds
}

async fn fail_two_servers(servers: &mut Servers, round: u32) {
    let stopped = round as usize % 5;
    let killed = (round as usize + 2) % 5;
    servers[stopped].suspend();
    servers[killed].kill();
    tokio::time::sleep(300 * MS).await;
    servers[stopped].resume();
    tokio::task::block_in_place(|| servers[killed].restart()).unwrap();
    tokio::time::sleep(200 * MS).await;
}

also_with_mixed_libraries!(
    mutual_exclusion_holds_during_server_failures,
    flavor = "multi_thread",
    worker_threads = 2
);
/// No two tasks hold the same lock while servers fail, and nothing is leaked. Set `SOAK_SECS` to
/// change the duration.
async fn mutual_exclusion_holds_during_server_failures(libraries: Libraries) {
    let seconds = env::var("SOAK_SECS").map_or(1, |seconds| seconds.parse().unwrap());
    soak(libraries, seconds).await;
}

also_with_mixed_libraries!(
    #[ignore = "slow"]
    exhaustive_mutual_exclusion_holds_during_sustained_server_failures,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn exhaustive_mutual_exclusion_holds_during_sustained_server_failures(libraries: Libraries) {
    soak(libraries, 12).await;
}

async fn soak(libraries: Libraries, seconds: u64) {
    // Without persistence, a restarted server would lose its locks.
    let mut servers = Servers::with(5, &Options::new().persistent()).unwrap();
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();

    let redlock = libraries.with_short_timeout(&servers);
    let shared = Arc::new(Shared::default());
    let start = Instant::now();
    let mut workers = JoinSet::new();
    for task in 0..TASKS {
        workers.spawn(work(task, redlock.clone(), Arc::clone(&shared)));
    }
    let mut rounds = inject_failures(&mut servers, || start.elapsed().as_secs() < seconds).await;
    // On a loaded machine, the next failure can hit before the client has recovered, so these extra
    // rounds wait for progress.
    while shared.acquired() <= MIN_ACQUIRED {
        let before = shared.acquired();
        fail_two_servers(&mut servers, rounds).await;
        rounds += 1;
        for count in before..before + MIN_ACQUIRED / 5 {
            wait_until("another lock is acquired", async || {
                shared.acquired() > count
            })
            .await;
        }
    }
    shared.done.store(true, Ordering::Relaxed);
    let elapsed = start.elapsed();
    let mut all = TaskResult::default();
    for result in workers.join_all().await {
        all.add(&result);
    }
    let settling = Instant::now();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let settling = settling.elapsed();
    // Pub/sub connections linger briefly before they close.
    let mut connections: Vec<_>;
    let deadline = Instant::now() + LONG;
    loop {
        let count = |server: &Server| server.connections().unwrap().len();
        connections = servers.iter().map(count).collect();
        if connections.iter().all(|count| *count <= MAX_CONNECTIONS) || Instant::now() > deadline {
            break;
        }
        tokio::time::sleep(50 * MS).await;
    }
    let keys = count_keys(&servers);
    drop(redlock);
    let deadline = Instant::now() + LONG;
    while tasks() > before && Instant::now() < deadline {
        tokio::time::sleep(5 * MS).await;
    }
    let left = tasks() - before;
    println!(
        "{TASKS} tasks, {elapsed:?}, {rounds} rounds of failures: {} acquired, {} timeouts, at most \
         {:?} late, settled in {settling:?}; left: {keys} keys, {left} tasks, \
         connections {connections:?}",
        shared.acquired(),
        all.timeouts,
        all.max_overrun
    );
    assert_eq!(all.overlaps, 0, "two tasks held the same lock");
    assert_eq!(keys, 0, "keys were leaked");
    assert_eq!(left, 0, "tasks were leaked");
    assert!(
        connections.iter().all(|count| *count <= MAX_CONNECTIONS),
        "{connections:?}"
    );
    // A task that missed its wake-up would wait much longer than this.
    assert!(all.max_overrun < LONG / 4, "{:?}", all.max_overrun);
}

also_with_mixed_libraries!(
    server_paused_under_load_leaks_no_keys,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn server_paused_under_load_leaks_no_keys(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    redlock.lock("warm").await.unwrap().release().await;
    // Wait for the slower nodes to connect too.
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    servers[2].suspend();
    let mut workers = JoinSet::new();
    for task in 0..50 {
        let redlock = redlock.clone();
        workers.spawn(async move {
            for round in 0..20 {
                let lock = redlock.lock(format!("r{task}:{round}"));
                lock.clone().await.unwrap().release().await;
            }
        });
    }
    workers.join_all().await;
    servers[2].resume();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let calls = servers[2].calls("set").unwrap();
    println!("{calls} acquires reached the paused server");
    assert!(calls > 1, "no request reached the paused server");
    assert_eq!(count_keys(&servers), 0);
}

/// The most connections that a node may keep open when idle.
const MAX_CONNECTIONS: usize = 1;
const TASKS: usize = 200;
const RESOURCES: usize = 8;
/// The number of acquisitions needed for a meaningful run.
const MIN_ACQUIRED: u64 = 500;
/// Each task's lock timeout, before any doubling.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(2);
