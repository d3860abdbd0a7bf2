//! A busy service with default settings, on each kind of connection. Only its bursts of free locks have
//! a longer TTL.
//!
//! The simulator has no client library, no socket and no tokio, so it cannot see their queues and
//! budgets. These tests keep a processor busy, so each of them runs alone.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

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

/// How much the service does at once.
#[derive(Clone, Copy)]
struct Load {
    held_locks: usize,
    /// Half of them are followers of an election. Each has a name of its own.
    waiters: usize,
    readers: usize,
    free_locks: usize,
}

/// Enough to fill the queues of the client libraries, and few enough for an unoptimised build.
const HEAVY: Load = Load {
    held_locks: 400,
    waiters: 400,
    readers: 50,
    free_locks: 500,
};
/// Each reader watches 32 keys, and the client of a cluster needs more time for each. With 50 readers,
/// an unoptimised build can keep its thread busy for longer than a node timeout.
const HEAVY_FOR_A_CLUSTER: Load = Load {
    readers: 10,
    ..HEAVY
};
/// For a node on records, which has no batches and no notifications.
const MODERATE: Load = Load {
    held_locks: 50,
    waiters: 50,
    readers: 2,
    free_locks: 50,
};
const PERMITS: usize = 3;
const JOBS: usize = 3;

#[test]
#[ignore = "slow"]
fn exhaustive_on_a_url() {
    alone(async {
        let servers = Servers::start(1).unwrap();
        let service = redlocks::open(servers.urls()).unwrap();
        run(HEAVY, service, servers.urls(), stall(&servers), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn on_a_borrowed_connection_manager() {
    alone(async {
        let servers = Servers::start(1).unwrap();
        let client = redis::Client::open(servers[0].url()).unwrap();
        // The default is shorter than the stall.
        let config = ConnectionManagerConfig::new().set_response_timeout(None);
        let manager = ConnectionManager::new_with_config(client.clone(), config);
        let manager = manager.await.unwrap();
        let node = RedisNode::new(manager.clone()).unwrap();
        let service = on(node.subscribe_with(client).unwrap());
        let command = async || ping(manager.clone()).await;
        run(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_on_deadpool() {
    alone(async {
        let servers = Servers::start(1).unwrap();
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let manager = deadpool_redis::Manager::new_with_config(servers[0].url(), config);
        let pool = deadpool_redis::Pool::builder(manager.unwrap());
        let pool = pool.build().unwrap();
        let client = redis::Client::open(servers[0].url()).unwrap();
        let node = RedisNode::new(pool.clone()).unwrap();
        let service = on(node.subscribe_with(client).unwrap());
        let command = async || ping(pool.get().await.unwrap()).await;
        run(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn on_a_fred_client() {
    alone(async {
        let servers = Servers::start(1).unwrap();
        let config = fred::types::config::Config::from_url(&servers[0].url()).unwrap();
        let client = fred::clients::Client::new(config, None, None, Some(Default::default()));
        client.init().await.unwrap();
        let service = on(FredNode::new(client.clone()).unwrap());
        let command = async || client.ping(None).await.unwrap();
        run(HEAVY, service, servers.urls(), stall(&servers), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_on_three_servers() {
    alone(async {
        let servers = Servers::start(3).unwrap();
        let service = redlocks::open(servers.urls()).unwrap();
        run(HEAVY, service, servers.urls(), stall(&servers), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn on_a_cluster() {
    alone(async {
        let cluster = Cluster::start().unwrap();
        let url = format!("redis-cluster://127.0.0.1:{}", cluster[0].port());
        let service = redlocks::open(&url).unwrap();
        let load = HEAVY_FOR_A_CLUSTER;
        run(load, service, vec![url], stall(&cluster), async || {}).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_on_a_postgres_url() {
    alone(async {
        let mut server = Postgres::start().unwrap();
        let urls = vec![server.url()];
        let service = redlocks::open(server.url()).unwrap();
        run(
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
fn on_a_sqlx_pool() {
    alone(async {
        let mut server = Postgres::start().unwrap();
        let urls = vec![server.url()];
        let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
        let service = on(PostgresNode::new(pool.clone()).unwrap());
        let command = async || {
            sqlx::query("SELECT 1").execute(&pool).await.unwrap();
        };
        run(HEAVY, service, urls, stall_postgres(&mut server), command).await;
    });
}

#[test]
#[ignore = "slow"]
fn exhaustive_on_a_mysql_url() {
    alone(async {
        let mut server = MySql::start().unwrap();
        let urls = vec![server.url()];
        let service = redlocks::open(server.url()).unwrap();
        let stall = async {
            server.stop();
            sleep(SECOND).await;
            server.resume();
        };
        run(MODERATE, service, urls, stall, async || {}).await;
    });
}

/// Takes the service through all events, while the application sends `command` ten times a second
/// over the connection that it has given to the service.
async fn run(
    load: Load,
    service: Redlock,
    urls: Vec<String>,
    stall: impl Future<Output = ()>,
    command: impl AsyncFn(),
) {
    let other = redlocks::builder(urls).unwrap().ttl(HOUR).build().unwrap();
    let awaited = hold_awaited_locks(&other, load).await;
    // The runtime is blocked only between two commands, so no event explains a timeout.
    let between_commands = tokio::sync::Mutex::new(());
    let application = repeat(async || {
        let _running = between_commands.lock().await;
        let answered = timeout(COMMAND_TIMEOUT, command()).await;
        answered.expect("the application's command is answered");
    });
    let short_locks = repeat(async || drop(service.lock("short").await.unwrap()));
    let events = async {
        println!("everything starts at once");
        let mut waiters = start_waiters(&service, load);
        let held = hold(&service, "held", load.held_locks).await;
        check_service(&service, &held, load).await;

        println!("the runtime is blocked");
        let paused = between_commands.lock().await;
        thread::sleep(3 * SECOND);
        drop(paused);
        check_service(&service, &held, load).await;

        println!("the servers stall");
        stall.await;
        check_service(&service, &held, load).await;

        println!("all awaited locks are released");
        assert_none(waiters.try_join_next(), "a waiter has ended early");
        release(awaited).await;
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
    assert_none(lock, "a lock is left behind");
}

/// Acquires everything that [`start_waiters`] waits for.
async fn hold_awaited_locks(other: &Redlock, load: Load) -> Vec<Guard> {
    let mut guards = hold(other, "awaited", load.waiters).await;
    guards.extend(hold(other, "job", JOBS).await);
    for number in 0..load.readers {
        let document = other.rw_lock(format!("document{number}"));
        guards.push(document.write().await.unwrap());
    }
    let permits = other.semaphore("permits", PERMITS);
    guards.extend(permits.acquire_many(PERMITS).await.unwrap());
    guards
}

/// Starts tasks that end when they have been served.
fn start_waiters(service: &Redlock, load: Load) -> JoinSet<Result<(), Error>> {
    let mut tasks = JoinSet::new();
    for number in 0..load.waiters / 2 {
        let lock = service.lock(format!("awaited{number}"));
        tasks.spawn(async move { lock.await.map(drop) });
    }
    for number in load.waiters / 2..load.waiters {
        let election = service.leader(format!("awaited{number}"));
        tasks.spawn(async move {
            let has_led = Notify::new();
            let lead = async |_| has_led.notify_one();
            election.run_with_shutdown(has_led.notified(), lead).await
        });
    }
    for number in 0..load.readers {
        let document = service.rw_lock(format!("document{number}"));
        tasks.spawn(async move { document.read().await.map(drop) });
    }
    for _ in 0..2 * PERMITS {
        let permits = service.semaphore("permits", PERMITS);
        tasks.spawn(async move { permits.acquire().await.map(drop) });
    }
    for number in 0..JOBS {
        let job = service.once(format!("job{number}"), "tick", HOUR);
        tasks.spawn(async move { job.run(async |_| {}).await.map(Option::unwrap) });
    }
    tasks
}

/// Checks that the service gets free locks, and keeps its held ones through their next renewal.
async fn check_service(service: &Redlock, held: &[Guard], load: Load) {
    let free = service.lock("free").try_acquire().await.unwrap();
    release([free.unwrap()]).await;
    // Nothing renews a lock before its call has returned it. On a slow machine, the loop below can leave
    // a call unpolled for longer than the default TTL.
    let fenced = |number| {
        let lock = service.lock(format!("free{number}")).ttl(HOUR);
        lock.fenced().into_future()
    };
    let mut guards = stream::iter(0..load.free_locks)
        .map(fenced)
        .buffer_unordered(load.free_locks);
    while let Some(guard) = guards.next().await {
        // Meanwhile, the other calls are not polled.
        release([guard.unwrap().into()]).await;
    }
    sleep(4 * SECOND).await;
    for guard in held {
        guard.check().unwrap();
    }
}

async fn hold(client: &Redlock, prefix: &str, count: usize) -> Vec<Guard> {
    let lock = |number| client.lock(format!("{prefix}{number}")).into_future();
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
    servers.iter().for_each(Server::stop);
    sleep(SECOND).await;
    servers.iter().for_each(Server::resume);
}

async fn stall_postgres(server: &mut Postgres) {
    server.stop();
    sleep(SECOND).await;
    server.resume();
}

async fn ping(mut connection: impl ConnectionLike) {
    let ping = redis::cmd("PING");
    ping.exec_async(&mut connection).await.unwrap();
}

fn on(node: impl LockNode) -> Redlock {
    Redlock::builder().node(node).build().unwrap()
}

#[track_caller]
fn assert_none(found: Option<impl Debug>, problem: &str) {
    assert!(found.is_none(), "{problem}: {found:?}");
}

/// Runs a test on one thread, while no other test of this program runs.
fn alone(test: impl Future<Output = ()>) {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let ended = runtime.block_on(async { timeout(180 * SECOND, test).await });
    ended.expect("every waiter is served");
}

/// The stall, and a node timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
