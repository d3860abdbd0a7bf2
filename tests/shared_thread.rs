//! All clients of a process share one thread, and one more connection for each node.
//!
//! These tests are a program of their own, and take turns. They count the threads of their process,
//! and expect warnings that it logs only once.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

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

use self::thread_support::{SECOND, count, our_threads, wait_until, warnings_of};

/// A node on records has no backup connection, because all its requests run on the thread.
const WITH_BACKUP_CONNECTIONS: [BackendKind; 2] = [BackendKind::Redis, BackendKind::Postgres];

#[test]
#[ignore = "slow"]
fn four_hundred_clients_of_a_node_keep_their_locks_with_one_thread_and_one_more_connection() {
    const TTL: Duration = Duration::from_secs(20);
    let warnings = warnings_of(async {
        let stores = WITH_BACKUP_CONNECTIONS.map(BackendKind::start_for_faults);
        let connections = || stores.each_ref().map(Backend::connections);
        let builders = [
            Redlock::builder().node(RedisNode::open(stores[0].url()).unwrap()),
            Redlock::builder().node(PostgresNode::open(stores[1].url()).unwrap()),
        ];
        let mut clients = Vec::new();
        for builder in builders {
            let builder = builder.ttl(TTL).renewal(Renewal::every(2 * SECOND));
            let tenant = |number| builder.clone().key_prefix(format!("{number}:")).build();
            clients.extend((0..400).map(|number| tenant(number).unwrap()));
        }
        let lock = async |client: &Redlock| client.lock("job").await.unwrap();
        let guards = join_all(clients.iter().map(lock)).await;

        // The runtime is blocked for longer than the TTL. Meanwhile, the servers stall.
        thread::sleep(2 * SECOND);
        stores.iter().for_each(Backend::stop);
        thread::sleep(4 * SECOND);
        stores.iter().for_each(Backend::resume);
        thread::sleep(TTL - 4 * SECOND);
        assert_eq!((our_threads(), connections()), (1, [2, 2]));
        for guard in &guards {
            guard.check().unwrap();
        }

        drop(guards);
        wait_until("the backup connections close", || connections() == [1, 1]).await;
    });
    assert_eq!(count(&warnings, "a renewal was late"), 1, "{warnings:?}");
}

#[test]
#[ignore = "slow"]
fn a_thousand_clients_leave_no_connection() {
    warnings_of(async {
        // PostgreSQL starts a process for each connection, so it gets fewer of the clients.
        for (store, clients) in WITH_BACKUP_CONNECTIONS
            .map(BackendKind::start)
            .iter()
            .zip([1_000, 50])
        {
            for number in 0..clients {
                let redlock = redlocks::open(store.url()).unwrap();
                let lock = redlock.lock(number.to_string());
                let guard = lock.renewal(Renewal::every(SECOND / 10)).await.unwrap();
                assert_eq!(our_threads(), 1);
                // The first client is blocked until its thread has connected too.
                while number == 0 && store.connections() < 2 {
                    guard.check().unwrap();
                    thread::sleep(SECOND / 100);
                }
            }
            wait_until("all connections close", || store.connections() == 0).await;
        }
    });
}

#[test]
fn blocking_and_async_clients_share_a_thread_that_outlives_their_connections() {
    warnings_of(async {
        let server = Server::start().unwrap();
        let first = blocking::open(server.url()).unwrap();
        let second = blocking::open(server.url()).unwrap();
        let guard = redlocks::open(server.url()).unwrap().lock("a").await;
        assert_eq!(our_threads(), 1);
        drop((first, guard.unwrap()));
        let lock = thread::spawn(move || second.lock("b").unwrap().release().unwrap());
        assert!(lock.join().unwrap().is_released());
        wait_until("all connections close", || {
            server.connections().unwrap().is_empty()
        })
        .await;
        assert_eq!(our_threads(), 1);
    });
}

on_each_backend!(sync a_shared_node_keeps_its_connection_when_the_last_client_is_gone);
/// Each runtime ends before its release. So the thread sends that, and opens the node's connection.
fn a_shared_node_keeps_its_connection_when_the_last_client_is_gone(kind: BackendKind) {
    warnings_of(async {
        let store = kind.start();
        let builder = redlocks::builder(store.url()).unwrap();
        let call = move |number: u32| {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let redlock = builder.clone().build().unwrap();
                let guard = redlock.lock(number.to_string()).try_acquire().await;
                drop(guard.unwrap().unwrap());
            });
        };
        thread::spawn(|| (0..50).for_each(call)).join().unwrap();
    });
}
