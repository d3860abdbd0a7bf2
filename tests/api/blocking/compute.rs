//! Tests blocking `get_or_compute` on in-memory nodes, including computations that block, take
//! other locks or panic.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use redlock_core::{ComputeError, Error, Renewal};
use redlock_testkit::{CacheFault, MemoryCache, MemoryNode};
use redlocks::blocking::Redlock;

const MS: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(60);
/// The resource that's locked while cache key `k` is being computed.
const RESOURCE: &str = "k#redlocks:compute";

fn setup() -> (Vec<MemoryNode>, Redlock, MemoryCache) {
    let nodes = MemoryNode::cluster(3);
    let builder = redlock_core::Redlock::builder()
        .nodes(nodes.clone())
        .ttl(LONG);
    (
        nodes,
        Redlock::new(builder).unwrap(),
        MemoryCache::on_tokio(),
    )
}

fn count_keys(nodes: &[MemoryNode]) -> usize {
    let keys = nodes.iter().flat_map(MemoryNode::keys);
    keys.filter(|key| key.resource.as_str() == RESOURCE).count()
}

#[test]
fn computed_value_is_cached() {
    let (nodes, redlock, cache) = setup();
    let first = redlock.get_or_compute(&cache, "k", LONG).run(|| {
        assert_eq!(count_keys(&nodes), 3, "the lock must be held");
        Ok::<_, ()>("computed".to_owned())
    });
    let first = first.unwrap();
    assert_eq!(first, "computed");
    assert!(redlock.flush(LONG).unwrap());
    let count_calls = || nodes.iter().map(|node| node.calls().total()).sum::<u64>();
    let calls = count_calls();
    let next = redlock
        .get_or_compute(&cache, "k", LONG)
        .run(|| -> Result<String, ()> { panic!("recomputed a cached value") })
        .unwrap();
    assert_eq!(next, "computed");
    assert_eq!(count_calls(), calls, "a cache hit must not take the lock");
    assert_eq!(count_keys(&nodes), 0);
}

#[test]
fn expired_value_is_recomputed() {
    let (_, redlock, cache) = setup();
    let get = |value: &str| {
        let request = redlock.get_or_compute(&cache, "k", MS);
        request.run(|| Ok::<_, ()>(value.to_owned())).unwrap()
    };
    assert_eq!(get("first"), "first");
    thread::sleep(10 * MS);
    assert_eq!(get("second"), "second");
}

#[test]
fn next_caller_computes_after_failure() {
    let (nodes, redlock, cache) = setup();
    let failed = redlock
        .get_or_compute(&cache, "k", LONG)
        .run(|| Err::<String, _>("out of paper"));
    assert!(
        matches!(failed, Err(ComputeError::Compute("out of paper"))),
        "{failed:?}"
    );
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!((count_keys(&nodes), cache.writes()), (0, 0));
    let next = redlock
        .get_or_compute(&cache, "k", LONG)
        .run(|| Ok::<_, ()>("printed".to_owned()))
        .unwrap();
    assert_eq!(next, "printed");
}

#[test]
fn concurrent_threads_compute_once() {
    let (nodes, redlock, cache) = setup();
    let computed = AtomicUsize::new(0);
    let barrier = Barrier::new(8);
    let get = || {
        barrier.wait();
        let request = redlock.get_or_compute(&cache, "k", LONG).timeout(LONG);
        request.run(|| {
            thread::sleep(50 * MS);
            Ok::<_, ()>(format!("number {}", computed.fetch_add(1, SeqCst)))
        })
    };
    let all: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(get)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap().unwrap())
            .collect()
    });
    assert!(all.iter().all(|result| result == "number 0"), "{all:?}");
    assert_eq!(computed.load(SeqCst), 1);
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(count_keys(&nodes), 0);
}

#[test]
fn computation_can_block_and_use_locks() {
    let (nodes, redlock, cache) = setup();
    let result = redlock.get_or_compute(&cache, "k", LONG).run(|| {
        assert!(tokio::runtime::Handle::try_current().is_err());
        assert_eq!(count_keys(&nodes), 3);
        let inner = redlock
            .get_or_compute(&cache, "inner", LONG)
            .run(|| Ok("inner".to_owned()))?;
        let is_valid = redlock
            .lock("source")
            .map_err(ComputeError::Lock)?
            .is_valid();
        Ok::<_, ComputeError<()>>(format!("{inner} {is_valid}"))
    });
    assert_eq!(result.unwrap(), "inner true");
}

#[test]
fn lock_is_renewed_during_computation() {
    let (nodes, redlock, cache) = setup();
    let request = redlock.get_or_compute(&cache, "k", LONG);
    let request =
        request.configure_lock(|lock| lock.renewal(Renewal::every(20 * MS)).owner("slow"));
    let result = request.run(|| {
        assert_eq!(redlock.inspect(RESOURCE).unwrap().owner(), Some("slow"));
        let start = Instant::now();
        while nodes.iter().any(|node| node.calls().extend < 3) {
            assert!(start.elapsed() < LONG, "timed out waiting for renewals");
            thread::sleep(MS);
        }
        assert_eq!(count_keys(&nodes), 3);
        Ok::<_, ()>("late".to_owned())
    });
    assert_eq!((result.unwrap().as_str(), cache.writes()), ("late", 1));
}

#[test]
fn value_is_not_cached_after_lock_loss() {
    let (_, redlock, cache) = setup();
    let request = redlock.get_or_compute(&cache, "k", LONG);
    let request = request.configure_lock(|lock| lock.ttl(300 * MS).renewal(Renewal::off()));
    let result = request.run(|| {
        thread::sleep(600 * MS);
        Ok::<_, ()>("late".to_owned())
    });
    let result = result.unwrap();
    assert_eq!((result.as_str(), cache.writes()), ("late", 0));
}

#[test]
fn panic_in_computation_releases_lock() {
    let (nodes, redlock, cache) = setup();
    let request = redlock.get_or_compute(&cache, "k", LONG);
    let run = AssertUnwindSafe(|| {
        request.run(|| -> Result<String, ()> { panic!("deliberate panic in the computation") })
    });
    catch_unwind(run).unwrap_err();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!((count_keys(&nodes), cache.writes()), (0, 0));
}

#[test]
fn lock_or_cache_error_skips_computation() {
    let (nodes, redlock, cache) = setup();
    let request = || redlock.get_or_compute(&cache, "k", LONG);
    let compute = || -> Result<String, ()> { panic!("computed without the lock") };
    let while_computing = request().run(|| request().timeout(50 * MS).run(compute));
    let Err(ComputeError::Compute(error)) = while_computing else {
        panic!("{while_computing:?}")
    };
    assert!(
        matches!(error, ComputeError::Lock(Error::TimedOut { timeout, .. }) if timeout == 50 * MS),
        "{error:?}"
    );
    assert!(redlock.flush(LONG).unwrap());

    cache.fault_reads(CacheFault::Fail);
    let error = request().run(compute).unwrap_err();
    assert!(matches!(error, ComputeError::Cache(_)), "{error:?}");
    cache.fault_reads(CacheFault::Hang);
    let error = request().cache_timeout(20 * MS).run(compute).unwrap_err();
    let ComputeError::Cache(error) = error else {
        panic!("{error:?}")
    };
    assert_eq!(
        error.to_string(),
        "the cache failed: no response within 20ms"
    );
    cache.fault_reads(CacheFault::None);

    let before = count_keys(&nodes);
    let reads = cache.reads();
    let error = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(async { request().run(compute).unwrap_err() });
    assert!(
        matches!(error, ComputeError::Lock(Error::CannotBlock { .. })),
        "{error:?}"
    );
    assert_eq!(
        (count_keys(&nodes), cache.reads()),
        (before, reads),
        "the nodes and the cache must be untouched"
    );
}
