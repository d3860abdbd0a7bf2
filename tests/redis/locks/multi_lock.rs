//! Verifies multi-resource locks against real Redis servers, under contention and in quarantine.

use std::{
    collections::BTreeMap,
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use redlocks::{Redlock, node::Ttl, redis_rs::RedisNode, settings::RestartPolicy};
use redlocks_tests::{FLUSH_TIMEOUT, server::Servers};
use tokio::task::JoinSet;

use super::{libraries::Libraries, support::count_keys};

/// One counter per resource. Increments are a separate load and store, so they rely on the lock.
type Counters = [AtomicU64; NAMES.len()];

/// Statistics collected by one task.
struct TaskResult {
    resources: &'static [usize],
    acquired: u64,
    max_wait: Duration,
}

async fn work(
    task: usize,
    redlock: Redlock,
    counters: Arc<Counters>,
    done: Arc<AtomicBool>,
) -> TaskResult {
    let resources = GROUPS[task % GROUPS.len()];
    let mut result = TaskResult {
        resources,
        acquired: 0,
        max_wait: Duration::ZERO,
    };
    // Vary the order of the resources pseudorandomly.
    let mut random = task as u64;
    while !done.load(Ordering::Relaxed) || result.acquired == 0 {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let first = (random >> 33) as usize % resources.len();
        let names = resources[first..]
            .iter()
            .chain(&resources[..first])
            .map(|index| NAMES[*index]);
        let start = Instant::now();
        let guard = match redlock.lock_all(names).timeout(TIMEOUT).await {
            Ok(guard) => guard,
            Err(error) => panic!("task {task}: {error}"),
        };
        result.max_wait = result.max_wait.max(start.elapsed());
        let read: Vec<_> = resources
            .iter()
            .map(|index| counters[*index].load(Ordering::SeqCst))
            .collect();
        tokio::time::sleep(Duration::from_millis(1)).await;
        for (index, count) in resources.iter().zip(read) {
            counters[*index].store(count + 1, Ordering::SeqCst);
        }
        assert!(guard.is_valid(), "the lock expired during the test");
        result.acquired += 1;
        // The release may time out on a loaded machine. The test checks for leaked keys at the end.
        guard.release().await;
    }
    result
}

/// Tasks that lock overlapping sets in varying order neither deadlock nor lose updates. Set
/// `SETS_SECS` to change the duration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_sets_keep_mutual_exclusion_without_deadlock() {
    let seconds = env::var("SETS_SECS").map_or(1, |seconds| seconds.parse().unwrap());
    let servers = Servers::start(3).unwrap();
    // Use two clients, since tasks on the same client also share a local queue.
    let redlocks = [
        Libraries::RedisRs.redlock(&servers),
        Libraries::RedisRs.redlock(&servers),
    ];
    let counters = Arc::<Counters>::default();
    let done = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let redlock = redlocks[task / GROUPS.len() % 2].clone();
        tasks.spawn(work(
            task,
            redlock,
            Arc::clone(&counters),
            Arc::clone(&done),
        ));
    }
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    done.store(true, Ordering::Relaxed);
    let mut expected = [0; NAMES.len()];
    let mut table: BTreeMap<&[usize], (u64, Duration)> = BTreeMap::new();
    while let Some(result) = tasks.join_next().await {
        let TaskResult {
            resources,
            acquired,
            max_wait,
        } = result.unwrap();
        resources
            .iter()
            .for_each(|index| expected[*index] += acquired);
        let row = table.entry(resources).or_default();
        *row = (row.0 + acquired, row.1.max(max_wait));
    }
    for (resources, (acquired, max_wait)) in &table {
        let names: Vec<_> = resources.iter().map(|index| NAMES[*index]).collect();
        println!("{names:?}: {acquired} acquired, longest wait {max_wait:?}");
    }
    for redlock in &redlocks {
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
    }
    assert_eq!(count_keys(&servers), 0, "keys were leaked");
    let counted: Vec<_> = counters
        .iter()
        .map(|count| count.load(Ordering::SeqCst))
        .collect();
    assert_eq!(counted, expected, "two tasks held the same resource");
}

#[tokio::test]
async fn write_lock_is_granted_only_after_quarantine() {
    let servers = Servers::start(1).unwrap();
    let client = || {
        let max_ttl = Ttl::new(10 * TIMEOUT).unwrap();
        let node = RedisNode::open(servers[0].url())
            .unwrap()
            .restart_policy(RestartPolicy::Quarantine { max_ttl });
        Redlock::builder()
            .node(node.unwrap())
            .build()
            .unwrap()
            .rw_lock("r")
    };
    let error = client().try_write().await.unwrap_err().to_string();
    assert!(error.contains("quarantine"), "{error}");
    assert_eq!(servers[0].keys().unwrap(), ["redlocks:epoch"]);

    // Backdate the server's epoch so that its quarantine has elapsed.
    let epoch: String = servers[0].cmd(&["GET", "redlocks:epoch"]).unwrap();
    let (run_id, _) = epoch.split_once(' ').unwrap();
    servers[0]
        .cmd::<()>(&["SET", "redlocks:epoch", &format!("{run_id} 1")])
        .unwrap();
    let writing = client().write().await.unwrap();
    assert!(client().try_read().await.unwrap().is_none());
    writing.extend(TIMEOUT).await.unwrap();
    assert!(writing.release().await.is_released());
}

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Two overlapping groups, plus each resource on its own.
const GROUPS: [&[usize]; 5] = [&[0, 1], &[1, 2], &[0], &[1], &[2]];

const TASKS: usize = 16;

/// A wait longer than this is treated as a deadlock.
const TIMEOUT: Duration = Duration::from_secs(60);
