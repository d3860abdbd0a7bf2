//! The blocking API on real servers.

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
    support::{LONG, MS, count_keys, five},
};

#[test]
fn a_lock_is_renewed_while_its_thread_sleeps_and_two_servers_hang() {
    let servers = five();
    let redlock = connect(&servers);
    let lock = redlock.lock_options("r").renewal(Renewal::every(200 * MS));
    let guard = lock.timeout(LONG).acquire().unwrap();
    servers[0].stop();
    servers[1].stop();
    let start = Instant::now();
    for _ in 0..3 {
        let end = guard.lease().valid_until();
        while guard.lease().valid_until() == end {
            guard.check().unwrap();
            assert!(start.elapsed() < LONG, "it is not renewed");
            thread::sleep(50 * MS);
        }
    }
    // The lock may be reported as held or as unavailable, because two of the three remaining
    // servers may answer too late.
    assert!(!matches!(redlock.try_lock("r"), Ok(Some(_))));
    assert!(guard.release().unwrap().is_released());
    servers[0].resume();
    servers[1].resume();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(count_keys(&servers), 0);
}

#[test]
fn after_a_reset_by_another_process_the_other_resource_stays_locked() {
    let servers = five();
    let redlock = connect(&servers);
    let guard = lock_three_resources(&redlock);
    assert_eq!(redlock.inspect("a:2").unwrap().owner(), Some("host-1"));
    let listed: Vec<_> = redlock.list("a:").unwrap().map(Result::unwrap).collect();
    assert_eq!(listed.len(), 10);
    assert!(listed.iter().all(|one| one.token() == Some(guard.token())));
    // Reset through a new redlock, as another process would.
    let other = connect(&servers);
    // Connect to all servers first, or the reset waits for the connect timeout of the hanging one.
    assert_eq!(other.list("b").unwrap().map(Result::unwrap).count(), 5);
    reset_two_resources(&other, &servers);
    assert!(!redlock.is_locked("a:1").unwrap() && redlock.is_locked("b").unwrap());
    drop(guard);
    assert!(redlock.flush(LONG).unwrap());
    assert!(!redlock.is_locked("b").unwrap());
}

/// A redlock that labels its nodes `0` to `4`. The node timeout is long enough for a busy machine,
/// and short enough to wait for a hanging server.
fn connect(servers: &[Server]) -> blocking::Redlock {
    let nodes = servers
        .iter()
        .enumerate()
        .map(|(index, server)| redis_node(&server.url()).with_label(index.to_string()));
    let builder = Redlock::builder().nodes(nodes).node_timeout(1500 * MS);
    blocking::Redlock::new(builder).unwrap()
}

/// The TTL is so long that there is no renewal during the test.
fn lock_three_resources(redlock: &blocking::Redlock) -> blocking::Guard {
    let lock = redlock
        .lock_all_options(["a:1", "a:2", "b"])
        .owner("host-1")
        .ttl(10 * LONG);
    let guard = lock.acquire().unwrap();
    assert!(redlock.flush(LONG).unwrap());
    guard
}

/// Resets two of the three resources while the last server hangs.
fn reset_two_resources(redlock: &blocking::Redlock, servers: &[Server]) {
    servers[4].stop();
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
    // There is one error, although both the listing and the removals fail.
    assert_eq!(failed, ["4"]);
}

/// The background thread uses the connection of the cache while the calling threads compute.
#[test]
fn one_of_several_threads_computes_a_value() {
    let servers = five();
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
