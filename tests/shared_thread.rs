//! All clients of a process share one thread, and one more connection for each node.
//!
//! These tests are a program of their own, and take turns. They count the threads of their process,
//! change its limits, and expect warnings that it logs only once.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{
    fs,
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use futures::future::join_all;
use redlocks::{Redlock, Renewal, blocking, postgres::PostgresNode, redis_rs::RedisNode};
use redlocks_tests::{server::Server, store::Store};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{runtime::Builder, time::sleep};
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

#[test]
#[ignore = "slow"]
fn four_hundred_clients_of_a_node_keep_their_locks_with_one_thread_and_one_more_connection() {
    const TTL: Duration = Duration::from_secs(20);
    let warnings = warnings_of(async {
        let stores = Store::both().unwrap();
        let connections = || stores.each_ref().map(|store| store.connections().unwrap());
        let builders = [
            Redlock::builder().node(RedisNode::open(&stores[0].url()).unwrap()),
            Redlock::builder().node(PostgresNode::open(&stores[1].url()).unwrap()),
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
        stores.iter().for_each(Store::stop);
        thread::sleep(4 * SECOND);
        stores.iter().for_each(Store::cont);
        thread::sleep(TTL - 4 * SECOND);
        assert_eq!((our_threads(), connections()), (1, [2, 2]));
        for guard in &guards {
            guard.check().unwrap();
        }

        drop(guards);
        wait_until("the second connections close", || connections() == [1, 1]).await;
    });
    assert_eq!(count(&warnings, "a renewal was late"), 1, "{warnings:?}");
}

#[test]
#[ignore = "slow"]
fn a_thousand_clients_leave_no_thread_or_connection() {
    warnings_of(async {
        // PostgreSQL starts a process for each connection, so it gets fewer of the clients.
        for (store, clients) in Store::both().unwrap().iter().zip([1_000, 50]) {
            for number in 0..clients {
                let redlock = redlocks::open(store.url()).unwrap();
                let lock = redlock.lock(number.to_string());
                let guard = lock.renewal(Renewal::every(SECOND / 10)).await.unwrap();
                assert!(our_threads() > 0);
                // The first client is blocked until its thread has connected too.
                while number == 0 && store.connections().unwrap() < 2 {
                    guard.check().unwrap();
                    thread::sleep(SECOND / 100);
                }
            }
            let left = || our_threads() + store.connections().unwrap();
            wait_until("all threads and connections end", || left() == 0).await;
        }
    });
}

#[test]
fn blocking_and_async_clients_share_the_thread_until_the_last_one_is_gone() {
    warnings_of(async {
        let server = Server::start().unwrap();
        let first = blocking::open(server.url()).unwrap();
        let second = blocking::open(server.url()).unwrap();
        let guard = redlocks::open(server.url()).unwrap().lock("a").await;
        assert_eq!(our_threads(), 1);
        drop((first, guard.unwrap()));
        let lock = thread::spawn(move || second.lock("b").unwrap().release().unwrap());
        assert!(lock.join().unwrap().is_released());
        wait_until("the thread ends", || our_threads() == 0).await;
    });
}

#[test]
fn a_thread_that_cannot_start_is_one_warning_and_a_later_lock_starts_it() {
    let warnings = warnings_of(async {
        let server = Server::start().unwrap();
        let redlock = redlocks::open(server.url()).unwrap();
        // Connects, but needs no thread.
        let _first = redlock.lock("a").renewal(Renewal::off()).await.unwrap();
        let limit = getrlimit(Resource::Nofile);
        let current = Some(0);
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
        let without_thread = [redlock.lock("b").await, redlock.lock("c").await];
        setrlimit(Resource::Nofile, limit).unwrap();
        let _guards = without_thread.map(Result::unwrap);
        wait_until("failed threads end", || our_threads() == 0).await;
        let _last = redlock.lock("d").await.unwrap();
        assert_eq!(our_threads(), 1);
    });
    assert_eq!(count(&warnings, "cannot start a thread"), 1, "{warnings:?}");
}

/// Runs a scenario while no other one runs, and returns the warnings of the calling thread.
fn warnings_of(scenario: impl Future<Output = ()>) -> Vec<String> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let warnings = Warnings::default();
    let subscriber = tracing_subscriber::registry().with(warnings.clone());
    tracing::subscriber::with_default(subscriber, || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(wait_until("an earlier thread ends", || our_threads() == 0));
        runtime.block_on(scenario);
    });
    warnings.0.lock().unwrap().clone()
}

#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::WARN {
            event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
                self.0.lock().unwrap().push(format!("{value:?}"));
            });
        }
    }
}

fn count(lines: &[String], start: &str) -> usize {
    lines.iter().filter(|line| line.starts_with(start)).count()
}

/// Waits for at most a minute.
async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < 60 * SECOND, "waited until {what}");
        sleep(SECOND / 4).await;
    }
}

fn our_threads() -> usize {
    fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok())
        .filter(|name| name.trim() == "redlocks")
        .count()
}

const SECOND: Duration = Duration::from_secs(1);
