//! Verifies that a heavily loaded service keeps its locks and serves its waiters, using real
//! servers and each kind of connection. The service uses the default settings, apart from a longer
//! TTL for its bursts of uncontended locks.
//!
//! The simulator can't cover this because it doesn't model the queues and budgets in client
//! libraries, sockets or Tokio. These tests are CPU-bound, so they run one at a time.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    fmt::Debug,
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use fred::interfaces::ClientLike;
use futures::{
    StreamExt, TryStreamExt,
    future::{join_all, try_join_all},
    stream,
};
use redis::aio::{ConnectionLike, ConnectionManager, ConnectionManagerConfig};
use redlocks::{
    Error, Guard, Redlock, fred::FredNode, node::LockNode, postgres::PostgresNode,
    redis_rs::RedisNode,
};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    mysql::MySql,
    postgres::Postgres,
    server::{Cluster, Server, Servers},
};
use tokio::{
    runtime::Builder,
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};

/// The amount of concurrent work in the service.
#[derive(Clone, Copy)]
struct Load {
    held_locks: usize,
    /// Each waits for a different resource, and half of them are election candidates.
    waiters: usize,
    readers: usize,
    uncontended_locks: usize,
}

/// Enough to fill the client libraries' queues without overwhelming a debug build.
const HEAVY: Load = Load {
    held_locks: 400,
    waiters: 400,
    readers: 50,
    uncontended_locks: 500,
};
/// Uses fewer readers, since each watches 32 keys and a cluster client spends more time per key.
/// With 50 readers, a debug build can keep its thread busy for longer than the node timeout.
const HEAVY_CLUSTER: Load = Load {
    readers: 10,
    ..HEAVY
};
/// A lighter load for record stores, which have neither batching nor notifications.
const MODERATE: Load = Load {
    held_locks: 50,
    waiters: 50,
    readers: 2,
    uncontended_locks: 50,
};
const PERMITS: usize = 3;
const JOBS: usize = 3;

#[test]
#[ignore = "slow"]
fn exhaustive_load_on_redis_url() {
    run_serially(async {
        let servers = Servers::start(1).unwrap();
        let service = redlocks::open(servers.urls()).unwrap();
        assert_survives_load(HEAVY, service, servers.urls(), stall(&servers), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn load_on_borrowed_connection_manager() {
    run_serially(async {
        let servers = Servers::start(1).unwrap();
        let client = redis::Client::open(servers[0].url()).unwrap();
        // The default response timeout is shorter than the stall.
        let config = ConnectionManagerConfig::new().set_response_timeout(None);
        let manager = ConnectionManager::new_with_config(client.clone(), config);
        let manager = manager.await.unwrap();
        let node = RedisNode::borrow_unchecked(manager.clone()).unwrap();
        let service = client_with(node.subscribe_with(client).unwrap());
        let command = async || ping(manager.clone()).await;
        assert_survives_load(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_load_on_deadpool() {
    run_serially(async {
        let servers = Servers::start(1).unwrap();
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let manager = deadpool_redis::Manager::new_with_config(servers[0].url(), config);
        let pool = deadpool_redis::Pool::builder(manager.unwrap());
        let pool = pool.build().unwrap();
        let client = redis::Client::open(servers[0].url()).unwrap();
        let node = RedisNode::new(pool.clone()).unwrap();
        let service = client_with(node.subscribe_with(client).unwrap());
        let command = async || ping(pool.get().await.unwrap()).await;
        assert_survives_load(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn load_on_fred_client() {
    run_serially(async {
        let servers = Servers::start(1).unwrap();
        let config = fred::types::config::Config::from_url(&servers[0].url()).unwrap();
        let client = fred::clients::Client::new(config, None, None, Some(Default::default()));
        client.init().await.unwrap();
        let service = client_with(FredNode::new(client.clone()).unwrap());
        let command = async || client.ping(None).await.unwrap();
        assert_survives_load(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_load_on_three_redis_servers() {
    run_serially(async {
        let servers = Servers::start(3).unwrap();
        let service = redlocks::open(servers.urls()).unwrap();
        assert_survives_load(HEAVY, service, servers.urls(), stall(&servers), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn load_on_redis_cluster() {
    run_serially(async {
        let cluster = Cluster::start().unwrap();
        let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
        let service = redlocks::open(&url).unwrap();
        let load = HEAVY_CLUSTER;
        assert_survives_load(load, service, vec![url], stall(&cluster), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_load_on_postgres_url() {
    run_serially(async {
        let mut server = Postgres::start().unwrap();
        let urls = vec![server.url()];
        let service = redlocks::open(server.url()).unwrap();
        assert_survives_load(
            HEAVY,
            service,
            urls,
            stall_postgres(&mut server),
            async || {},
        )
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn load_on_sqlx_pool() {
    run_serially(async {
        let mut server = Postgres::start().unwrap();
        let urls = vec![server.url()];
        let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
        let service = client_with(PostgresNode::new(pool.clone()).unwrap());
        let command = async || {
            sqlx::query("SELECT 1").execute(&pool).await.unwrap();
        };
        assert_survives_load(HEAVY, service, urls, stall_postgres(&mut server), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_load_on_mysql_url() {
    run_serially(async {
        let mut server = MySql::start().unwrap();
        let urls = vec![server.url()];
        let service = redlocks::open(server.url()).unwrap();
        let stall = async {
            server.suspend();
            sleep(SECOND).await;
            server.resume();
        };
        assert_survives_load(MODERATE, service, urls, stall, async || {}).await;
    });
}

/// Puts the service through a startup burst, a blocked runtime, a server stall and a mass release.
/// Throughout, the application sends `command` ten times a second on the connection it shares with
/// the service.
async fn assert_survives_load(
    load: Load,
    service: Redlock,
    urls: Vec<String>,
    stall: impl Future<Output = ()>,
    command: impl AsyncFn(),
) {
    let other = redlocks::builder(urls).unwrap().ttl(HOUR).build().unwrap();
    let contended = hold_contended_locks(&other, load).await;
    // Only block the runtime between commands, so that the test itself can't cause a timeout.
    let between_commands = tokio::sync::Mutex::new(());
    let application = repeat(async || {
        let _running = between_commands.lock().await;
        let response = timeout(COMMAND_TIMEOUT, command()).await;
        response.expect("the application's command timed out");
    });
    let short_locks = repeat(async || drop(service.lock("short").await.unwrap()));
    let events = async {
        println!("starting all holders and waiters");
        let mut waiters = start_waiters(&service, load);
        let held = hold(&service, "held", load.held_locks).await;
        assert_healthy(&service, &held, load).await;

        println!("blocking the runtime");
        let paused = between_commands.lock().await;
        thread::sleep(3 * SECOND);
        drop(paused);
        assert_healthy(&service, &held, load).await;

        println!("stalling the servers");
        stall.await;
        assert_healthy(&service, &held, load).await;

        println!("releasing the contended locks");
        assert_none(waiters.try_join_next(), "a waiter finished early");
        release(contended).await;
        while let Some(served) = waiters.join_next().await {
            served.unwrap().unwrap();
        }
        release(held).await;
    };
    tokio::select! {
        () = application => {}
        () = short_locks => {}
        () = events => {}
    }
    assert!(service.flush(FLUSH_TIMEOUT).await);
    assert!(other.flush(FLUSH_TIMEOUT).await);
    let left: Vec<_> = other.list("").unwrap().try_collect().await.unwrap();
    let mut locks = left.iter().filter(|lock| lock.token().is_some());
    let lock = locks.find(|lock| !lock.resource().is_mark());
    assert_none(lock, "a lock was leaked");
}

/// Acquires everything that [`start_waiters`] waits for.
async fn hold_contended_locks(other: &Redlock, load: Load) -> Vec<Guard> {
    let mut guards = hold(other, "awaited", load.waiters).await;
    guards.extend(hold(other, "job", JOBS).await);
    for index in 0..load.readers {
        let document = other.rw_lock(format!("document{index}"));
        guards.push(document.write().await.unwrap());
    }
    let permits = other.semaphore("permits", PERMITS);
    guards.extend(permits.acquire_many(PERMITS).await.unwrap());
    guards
}

/// Spawns the waiting tasks, each of which exits once it has been served.
fn start_waiters(service: &Redlock, load: Load) -> JoinSet<Result<(), Error>> {
    let mut tasks = JoinSet::new();
    for index in 0..load.waiters / 2 {
        let lock = service.lock(format!("awaited{index}"));
        tasks.spawn(async move { lock.await.map(drop) });
    }
    for index in load.waiters / 2..load.waiters {
        let election = service.leader(format!("awaited{index}"));
        tasks.spawn(async move {
            let has_led = Notify::new();
            let lead = async |_| has_led.notify_one();
            election.run_with_shutdown(has_led.notified(), lead).await
        });
    }
    for index in 0..load.readers {
        let document = service.rw_lock(format!("document{index}"));
        tasks.spawn(async move { document.read().await.map(drop) });
    }
    for _ in 0..2 * PERMITS {
        let permits = service.semaphore("permits", PERMITS);
        tasks.spawn(async move { permits.acquire().await.map(drop) });
    }
    for index in 0..JOBS {
        let job = service.once(format!("job{index}"), "tick", HOUR);
        tasks.spawn(async move { job.run(async |_| {}).await.map(Option::unwrap) });
    }
    tasks
}

/// Asserts that the service can acquire uncontended locks and that the `held` locks survive their
/// next renewal.
async fn assert_healthy(service: &Redlock, held: &[Guard], load: Load) {
    let free = service.lock("free").try_acquire().await.unwrap();
    release([free.unwrap()]).await;
    // Renewal only starts once the call returns a guard, and on a slow machine the loop below can
    // leave a call unpolled for longer than the default TTL.
    let fenced = |index| {
        let lock = service.lock(format!("free{index}")).ttl(HOUR);
        lock.fenced().into_future()
    };
    let mut guards = stream::iter(0..load.uncontended_locks)
        .map(fenced)
        .buffer_unordered(load.uncontended_locks);
    while let Some(guard) = guards.next().await {
        // The other calls aren't polled during this release.
        release([guard.unwrap().into()]).await;
    }
    sleep(4 * SECOND).await;
    for guard in held {
        guard.check().unwrap();
    }
}

async fn hold(client: &Redlock, prefix: &str, count: usize) -> Vec<Guard> {
    let lock = |index| client.lock(format!("{prefix}{index}")).into_future();
    try_join_all((0..count).map(lock)).await.unwrap()
}

async fn release(guards: impl IntoIterator<Item = Guard>) {
    for release in join_all(guards.into_iter().map(Guard::release)).await {
        assert!(release.is_released(), "{release}");
    }
}

async fn repeat(step: impl AsyncFn()) {
    loop {
        step().await;
        sleep(SECOND / 10).await;
    }
}

async fn stall(servers: &[Server]) {
    servers.iter().for_each(Server::suspend);
    sleep(SECOND).await;
    servers.iter().for_each(Server::resume);
}

async fn stall_postgres(server: &mut Postgres) {
    server.suspend();
    sleep(SECOND).await;
    server.resume();
}

async fn ping(mut connection: impl ConnectionLike) {
    let ping = redis::cmd("PING");
    ping.exec_async(&mut connection).await.unwrap();
}

fn client_with(node: impl LockNode) -> Redlock {
    Redlock::builder().node(node).build().unwrap()
}

#[track_caller]
fn assert_none(found: Option<impl Debug>, problem: &str) {
    assert!(found.is_none(), "{problem}: {found:?}");
}

/// Runs `test` on a single-threaded runtime, serialized with the other tests in this binary.
fn run_serially(test: impl Future<Output = ()>) {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let result = runtime.block_on(async { timeout(180 * SECOND, test).await });
    result.expect("timed out before every waiter was served");
}

/// The length of the stall plus one node timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
