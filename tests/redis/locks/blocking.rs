//! Verifies the blocking API against real Redis servers.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Instant,
};

use redlocks::{
    Error, Redlock, Renewal,
    blocking::{self, ListingError},
    redis_rs::RedisCache,
};
use redlocks_tests::server::Server;

use super::{
    libraries::{Libraries, redis_node},
    support::{LONG, MS, count_keys, five_servers},
};

#[test]
fn lock_renews_while_thread_sleeps_and_minority_is_unresponsive() {
    let servers = five_servers();
    let redlock = connect(&servers);
    let lock = redlock.lock_options("r").renewal(Renewal::every(200 * MS));
    let guard = lock.timeout(LONG).acquire().unwrap();
    servers[0].suspend();
    servers[1].suspend();
    let start = Instant::now();
    for _ in 0..3 {
        let end = guard.lease().valid_until();
        while guard.lease().valid_until() == end {
            guard.check().unwrap();
            assert!(start.elapsed() < LONG, "the lock was not renewed");
            thread::sleep(50 * MS);
        }
    }
    // The lock may be reported as either held or unavailable, because two of the three remaining
    // servers may respond too late.
    assert!(!matches!(redlock.try_lock("r"), Ok(Some(_))));
    assert!(guard.release().unwrap().is_released());
    servers[0].resume();
    servers[1].resume();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(count_keys(&servers), 0);
}

#[test]
fn partial_reset_leaves_remaining_resource_locked() {
    let servers = five_servers();
    let redlock = connect(&servers);
    let guard = lock_three_resources(&redlock);
    assert_eq!(redlock.inspect("a:2").unwrap().owner(), Some("host-1"));
    let listed: Vec<_> = redlock.list("a:").unwrap().map(Result::unwrap).collect();
    assert_eq!(listed.len(), 10);
    assert!(listed.iter().all(|one| one.token() == Some(guard.token())));
    // Reset through a separate client, as another process would.
    let other = connect(&servers);
    // Connect to every server first, or the reset would wait out the paused one's connect timeout.
    assert_eq!(other.list("b").unwrap().map(Result::unwrap).count(), 5);
    assert_partial_reset(&other, &servers);
    assert!(!redlock.is_locked("a:1").unwrap() && redlock.is_locked("b").unwrap());
    drop(guard);
    assert!(redlock.flush(LONG).unwrap());
    assert!(!redlock.is_locked("b").unwrap());
}

/// Builds a client with nodes labeled `0` to `4`. The node timeout is long enough for a loaded
/// machine, but short enough to wait out when a server is paused.
fn connect(servers: &[Server]) -> blocking::Redlock {
    let nodes = servers
        .iter()
        .enumerate()
        .map(|(index, server)| redis_node(&server.url()).with_label(index.to_string()));
    let builder = Redlock::builder().nodes(nodes).node_timeout(1500 * MS);
    blocking::Redlock::new(builder).unwrap()
}

/// Locks three resources with a TTL long enough that they aren't renewed during the test.
fn lock_three_resources(redlock: &blocking::Redlock) -> blocking::Guard {
    let lock = redlock
        .lock_all_options(["a:1", "a:2", "b"])
        .owner("host-1")
        .ttl(10 * LONG);
    let guard = lock.acquire().unwrap();
    assert!(redlock.flush(LONG).unwrap());
    guard
}

/// Resets two of the three resources while the last server is paused, and asserts that only that
/// server fails.
fn assert_partial_reset(redlock: &blocking::Redlock, servers: &[Server]) {
    servers[4].suspend();
    let results: Vec<_> = redlock.reset_all("a:").unwrap().collect();
    servers[4].resume();
    let mut removed = BTreeSet::new();
    let mut failed = Vec::new();
    for result in results {
        match result {
            Ok(lock) => assert!(removed.insert(format!("{} on {}", lock.resource(), lock.label()))),
            Err(ListingError::Node(error)) => failed.push(error.label().to_owned()),
            Err(error) => panic!("{error}"),
        }
    }
    let on_each = |name| (0..4).map(move |node| format!("{name} on {node}"));
    assert_eq!(
        removed,
        ["a:1", "a:2"].into_iter().flat_map(on_each).collect()
    );
    // Both the listing and the deletions fail, but the node is only reported once.
    assert_eq!(failed, ["4"]);
}

/// Only one of several threads computes the value. The background thread drives the cache's
/// connection while the calling threads compute.
#[test]
fn get_or_compute_runs_once_across_threads() {
    let servers = five_servers();
    let redlock = blocking::Redlock::new(Libraries::RedisRs.builder(servers.urls())).unwrap();
    let cache = RedisCache::from_node(redis_node(&servers[0].url()));
    let computed = AtomicUsize::new(0);
    let get = || {
        let request = redlock.get_or_compute(&cache, "k", LONG).timeout(LONG);
        request.cache_timeout(LONG).run(|| {
            thread::sleep(50 * MS);
            computed.fetch_add(1, Ordering::SeqCst);
            Ok::<_, Error>("value".to_owned())
        })
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(get)).collect();
        for thread in threads {
            assert_eq!(thread.join().unwrap().unwrap(), "value");
        }
    });
    assert_eq!(computed.into_inner(), 1);
}
