//! Verifies lock renewal against real servers while synchronous code blocks the holder's runtime,
//! usually for longer than the TTL.

use std::{
    io::Read,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use redlocks::{
    Redlock, RedlockBuilder,
    fred::FredNode,
    postgres::PostgresNode,
    redis_rs::{PythonLockNode, RedisNode},
    runtime::TokioRuntime,
};
use redlocks_tests::{
    Adapter, FLUSH_TIMEOUT,
    backend::BackendKind,
    on_each_backend,
    postgres::Postgres,
    server::{Cluster, Direction, Flow, Proxy, Sentinel, Server, Servers},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{runtime::Builder, time::sleep};

use crate::support::{HOUR, LONG, MS, wait_until};

const BLOCK_TIME: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug)]
enum Blocker {
    Job,
    OtherTask,
}

on_each_backend!(#[ignore = "slow"] sync job_runs_once);
fn job_runs_once(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    thread::scope(|scope| {
        for blocker in [Blocker::Job, Blocker::OtherTask] {
            for workers in [None, Some(1), Some(8)] {
                let hosts = [(); 2].map(|()| scope.spawn(move || run_host(url, blocker, workers)));
                scope.spawn(move || {
                    let runs = hosts.map(|host| host.join().unwrap());
                    assert_eq!(runs.iter().flatten().count(), 1, "{blocker:?}, {workers:?}");
                });
            }
        }
    });
}

/// Runs the job on a new runtime, returning `None` if the other host ran it instead.
fn run_host(url: &str, blocker: Blocker, workers: Option<usize>) -> Option<()> {
    let runtime = match workers {
        None => Builder::new_current_thread().enable_all().build(),
        Some(count) => Builder::new_multi_thread()
            .worker_threads(count)
            .enable_all()
            .build(),
    };
    let runtime = runtime.unwrap();
    let step = async {
        sleep(100 * MS).await;
        thread::sleep(BLOCK_TIME);
    };
    let job = async move |_| match blocker {
        Blocker::Job => step.await,
        Blocker::OtherTask => tokio::spawn(step).await.unwrap(),
    };
    let once = redlocks::open(url)
        .unwrap()
        .once(format!("{blocker:?} {workers:?}"), 1, HOUR);
    runtime
        .block_on(runtime.spawn(async move { once.run(job).await.unwrap() }))
        .unwrap()
}

on_each_backend!(
    #[ignore = "slow"]
    every_recipe_keeps_its_lock
);
async fn every_recipe_keeps_its_lock(kind: BackendKind) {
    let backend = kind.start();
    // On a record store, every write lock request takes 33 writes, and the release may have to wait
    // for a renewal. That can exceed the default node timeout on a loaded machine.
    let ttl = Duration::from_secs(32);
    let builder = redlocks::builder(backend.url()).unwrap();
    let redlock = builder.ttl(ttl).node_timeout(ttl / 4).build().unwrap();
    let guards = [
        redlock.lock_all(["a", "b"]).await.unwrap(),
        redlock.lock("fenced").fenced().await.unwrap().into(),
        redlock.semaphore("permits", 3).acquire().await.unwrap(),
        redlock.rw_lock("read").read().await.unwrap(),
        redlock.rw_lock("write").write().await.unwrap(),
    ];
    // Kubernetes keeps a lock for up to three seconds past its TTL.
    thread::sleep(ttl + Duration::from_secs(4));
    for guard in guards {
        guard.check().unwrap();
        let release = guard.release().await;
        assert!(release.is_released(), "{release}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_stays_held_if_a_quorum_of_nodes_can_open_connections() {
    let servers = Servers::start(3).unwrap();
    let url = servers[0].url();
    let postgres = Postgres::start().unwrap();
    let cluster = Cluster::start().unwrap();
    let sentinels = Sentinel::start(1, 3).unwrap();
    let client = redis::Client::open(&*url).unwrap();
    let borrowed =
        RedisNode::borrow_unchecked(client.get_connection_manager().await.unwrap()).unwrap();
    let deadpool = deadpool_redis::Config::from_url(&url)
        .create_pool(None)
        .unwrap();
    let pool = sqlx::PgPool::connect_lazy(&postgres.url()).unwrap();
    let others = RedisNode::open_all(&servers.urls()[1..]).unwrap();
    let new = Redlock::builder;
    let builders: [(RedlockBuilder, bool); 10] = [
        (new().node(RedisNode::new(client).unwrap()), true),
        (new().node(RedisNode::new(deadpool).unwrap()), true),
        (new().node(FredNode::open(&url).unwrap()), true),
        (new().node(PythonLockNode::open(&url).unwrap()), true),
        (new().node(Adapter::REDIS_RS.cluster(cluster.urls())), true),
        (new().node(Adapter::REDIS_RS.sentinel(&sentinels)), true),
        (new().node(PostgresNode::new(pool).unwrap()), true),
        (new().nodes(others.clone()).node(borrowed.clone()), true),
        (new().node(borrowed), false),
        (new().nodes(others).runtime(TokioRuntime::new()), false),
    ];
    let mut guards = Vec::new();
    for (index, (builder, stays_held)) in builders.into_iter().enumerate() {
        let redlock = builder.key_prefix("app:").build().unwrap();
        guards.push((redlock.lock(index.to_string()).await.unwrap(), stays_held));
    }
    thread::sleep(BLOCK_TIME);
    for (guard, stays_held) in guards {
        assert_eq!(guard.is_valid(), stays_held, "{guard:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_survives_refused_backup_connection() {
    let server = Server::start().unwrap();
    let guard = redlocks::open(server.url())
        .unwrap()
        .lock("r")
        .await
        .unwrap();
    server
        .cmd::<()>(&["CONFIG", "SET", "maxclients", "1"])
        .unwrap();
    thread::sleep(BLOCK_TIME / 2);
    sleep(BLOCK_TIME / 2).await;
    guard.check().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn key_restored_by_backup_thread_does_not_outlive_release() {
    let servers = Servers::start(3).unwrap();
    let proxy = Proxy::start(&servers[2]).unwrap();
    let redlock = redlocks::open([servers[0].url(), servers[1].url(), proxy.url()]).unwrap();
    let guard = redlock.lock("restored").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    servers[2].cmd::<()>(&["DEL", "restored"]).unwrap();
    // Force the release onto a new connection, where it can overtake the backup thread's request.
    proxy.cut();
    proxy.on_request_containing("SET\r\n$8\r\nrestored", Direction::Requests, Flow::Hold);
    // The restore request times out, but is still in flight during the release.
    thread::sleep(6_600 * MS);
    proxy.freeze();
    proxy.set(Direction::Requests, Flow::Pass);
    let sets = servers[2].calls("set").unwrap();
    assert!(guard.release().await.is_released());
    let is_flushed = redlock.flush(300 * MS).await;
    assert!(!is_flushed, "the backup thread's release is still pending");
    proxy.deliver();
    wait_until("the key is restored", async || {
        servers[2].calls("set").unwrap() > sets
    })
    .await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(servers[2].keys().unwrap(), [""; 0]);
}

on_each_backend!(#[ignore = "slow"] sync lock_survives_repeated_blocking_mid_renewal);
fn lock_survives_repeated_blocking_mid_renewal(kind: BackendKind) {
    let backend = kind.start();
    let work = async |url: &String, step: Duration| {
        let guard = redlocks::open(url)
            .unwrap()
            .lock(format!("{step:?}"))
            .await
            .unwrap();
        for _ in 0..25 {
            thread::sleep(step);
            tokio::task::yield_now().await;
        }
        guard.check().unwrap();
    };
    let url = &backend.url();
    thread::scope(|scope| {
        for step in [900 * MS, 1_300 * MS] {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            scope.spawn(move || runtime.block_on(work(url, step)));
        }
    });
}

#[tokio::test]
#[ignore = "slow"]
async fn initially_unresponsive_node_can_replace_crashed_node_in_quorum() {
    let mut servers = Servers::start(3).unwrap();
    servers[2].suspend();
    let guard = redlocks::open(servers.urls())
        .unwrap()
        .lock("r")
        .await
        .unwrap();
    servers[2].resume();
    servers[0].kill();
    thread::sleep(BLOCK_TIME);
    guard.check().unwrap();
}

on_each_backend!(#[ignore = "slow"] sync frozen_process_loses_lock_and_detects_it);
fn frozen_process_loses_lock_and_detects_it(kind: BackendKind) {
    let backend = kind.start();
    let mut child = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"))
        .args(["until-lost", &backend.url()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
    let other = redlocks::blocking::open(backend.url()).unwrap();
    let guard = other.lock_options("job").timeout(LONG).acquire();
    kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
    assert!(guard.unwrap().is_valid());
    let error = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert!(error.contains("expired"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn blocked_leader_keeps_lock_only_until_progress_timeout() {
    let server = Server::start().unwrap();
    let election = redlocks::open(server.url())
        .unwrap()
        .leader("l")
        .progress_timeout(BLOCK_TIME + BLOCK_TIME / 4);
    let body = async |_| {
        thread::sleep(BLOCK_TIME);
        assert!(election.is_leader());
        thread::sleep(BLOCK_TIME + BLOCK_TIME / 4);
        assert!(!election.is_leader());
        assert!(!server.cmd::<bool>(&["EXISTS", "l"]).unwrap());
    };
    election
        .run_with_shutdown(sleep(BLOCK_TIME), body)
        .await
        .unwrap();
    assert!(server.calls("pexpire").unwrap() > 2, "the body never ran");
}
