//! Verifies against real servers that all clients in a process share one background thread, and one
//! backup connection per node.
//!
//! These tests run serially in their own binary because they count the process's threads and expect
//! warnings that are only logged once per process.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod thread_support;

use std::{thread, time::Duration};

use futures::future::join_all;
use redlocks::{Redlock, Renewal, blocking, postgres::PostgresNode, redis_rs::RedisNode};
use redlocks_tests::{
    backend::{Backend, BackendKind},
    on_each_backend,
    server::Server,
};
use tokio::runtime::Builder;

use self::thread_support::{
    SECOND, background_threads, capture_warnings, count_warnings, wait_until,
};

/// The backends on which the background thread opens its own connection for renewals. Record stores
/// (MySQL and Kubernetes) need none, because all their requests run on that thread.
const WITH_BACKUP_CONNECTIONS: [BackendKind; 2] = [BackendKind::Redis, BackendKind::Postgres];

const LATE_RENEWAL: &str = "a renewal was late";

#[test]
#[ignore = "slow"]
fn four_hundred_clients_renew_with_one_thread_and_one_backup_connection() {
    const TTL: Duration = Duration::from_secs(20);
    capture_warnings(async {
        let backends = WITH_BACKUP_CONNECTIONS.map(BackendKind::start_for_faults);
        let connections = || backends.each_ref().map(Backend::connections);
        let builders = [
            Redlock::builder().node(RedisNode::open(backends[0].url()).unwrap()),
            Redlock::builder().node(PostgresNode::open(backends[1].url()).unwrap()),
        ];
        let mut clients = Vec::new();
        for builder in builders {
            let builder = builder.ttl(TTL).renewal(Renewal::every(2 * SECOND));
            let tenant = |index| builder.clone().key_prefix(format!("{index}:")).build();
            clients.extend((0..400).map(|index| tenant(index).unwrap()));
        }
        let lock = async |client: &Redlock| client.lock("job").await.unwrap();
        let guards = join_all(clients.iter().map(lock)).await;

        // Block the runtime for longer than the TTL, and stall the servers for part of that time.
        thread::sleep(2 * SECOND);
        backends.iter().for_each(Backend::suspend);
        thread::sleep(4 * SECOND);
        backends.iter().for_each(Backend::resume);
        thread::sleep(TTL - 4 * SECOND);
        assert_eq!((background_threads(), connections()), (1, [2, 2]));
        for guard in &guards {
            guard.check().unwrap();
        }
        wait_until("a warning is logged", || count_warnings(LATE_RENEWAL) > 0).await;

        drop(guards);
        wait_until("the backup connections close", || connections() == [1, 1]).await;
    });
    assert_eq!(count_warnings(LATE_RENEWAL), 1);
}

#[test]
fn late_renewal_is_logged_even_if_the_runtime_never_resumes() {
    capture_warnings(async {
        let server = Server::start().unwrap();
        let builder = redlocks::builder(server.url()).unwrap().ttl(60 * SECOND);
        let lock = builder.node_timeout(SECOND).build().unwrap().lock("r");
        let guard = lock.renewal(Renewal::every(SECOND / 10)).await.unwrap();
        // By the second renewal, the first has been recorded as late.
        for _ in 0..2 {
            let expiry = guard.lease().valid_until();
            while guard.lease().valid_until() == expiry {
                guard.check().unwrap();
                thread::sleep(SECOND / 100);
            }
        }
    });
    assert_eq!(count_warnings(LATE_RENEWAL), 1);
}

#[test]
#[ignore = "slow"]
fn dropped_clients_do_not_leak_connections() {
    capture_warnings(async {
        // Use fewer clients on PostgreSQL, which forks a process per connection.
        for (backend, clients) in WITH_BACKUP_CONNECTIONS
            .map(BackendKind::start)
            .iter()
            .zip([1_000, 50])
        {
            for index in 0..clients {
                let redlock = redlocks::open(backend.url()).unwrap();
                let lock = redlock.lock(index.to_string());
                let guard = lock.renewal(Renewal::every(SECOND / 10)).await.unwrap();
                assert_eq!(background_threads(), 1);
                // Block the first client until the background thread has connected too.
                while index == 0 && backend.connections() < 2 {
                    guard.check().unwrap();
                    thread::sleep(SECOND / 100);
                }
            }
            wait_until("all connections close", || backend.connections() == 0).await;
        }
    });
}

#[test]
fn blocking_and_async_clients_share_a_thread_that_outlives_their_connections() {
    capture_warnings(async {
        let server = Server::start().unwrap();
        let first = blocking::open(server.url()).unwrap();
        let second = blocking::open(server.url()).unwrap();
        let guard = redlocks::open(server.url()).unwrap().lock("a").await;
        assert_eq!(background_threads(), 1);
        drop((first, guard.unwrap()));
        let lock = thread::spawn(move || second.lock("b").unwrap().release().unwrap());
        assert!(lock.join().unwrap().is_released());
        wait_until("all connections close", || {
            server.connections().unwrap().is_empty()
        })
        .await;
        assert_eq!(background_threads(), 1);
    });
}

on_each_backend!(sync shared_node_stays_usable_after_last_client_is_dropped);
/// A new client can use a node whose previous clients have all been dropped. Each runtime shuts
/// down before it can release its lock, so the background thread opens the node's connection and
/// sends the release.
fn shared_node_stays_usable_after_last_client_is_dropped(kind: BackendKind) {
    capture_warnings(async {
        let backend = kind.start();
        let builder = redlocks::builder(backend.url()).unwrap();
        let call = move |index: u32| {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let redlock = builder.clone().build().unwrap();
                let guard = redlock.lock(index.to_string()).try_acquire().await;
                drop(guard.unwrap().unwrap());
            });
        };
        thread::spawn(|| (0..50).for_each(call)).join().unwrap();
    });
}
