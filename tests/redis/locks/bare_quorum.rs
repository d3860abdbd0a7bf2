//! Verifies that a lock held on a bare quorum, two of three real Redis servers, survives a server
//! failure.

use std::time::Duration;

use futures::future::join_all;
use redlocks::{ReleaseOutcome, Renewal};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    server::{Server, Servers},
    timeouts::wait_until,
};
use tokio::time::sleep;

use super::{
    libraries::Libraries,
    support::{LONG, wait_for_renewals},
};

/// Long enough that the server is killed well before the first renewal.
const TTL: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn bare_quorum_lock_survives_any_single_server_crash() {
    join_all([0, 1, 2].map(assert_survives_crash)).await;
}

async fn assert_survives_crash(victim: usize) {
    let mut servers = Servers::start(3).unwrap();
    let client = || {
        let builder = Libraries::RedisRs.builder(servers.urls());
        builder.ttl(TTL).node_timeout(TTL / 5).build().unwrap()
    };
    let holder = client();
    let other = client();

    // Simulate a rival whose failed attempt holds the last server until it is rolled back.
    let rival = ["SET", "r", "rival", "PX", "600000"];
    servers[2].cmd::<()>(&rival).unwrap();
    let guard = holder.lock("r").await.unwrap();
    let second_after_grant = sleep(Duration::from_secs(1));
    let waiter = tokio::spawn(async move { other.lock("r").timeout(2 * LONG).await });
    let has_waiter = |server: &Server| {
        server
            .cmd::<bool>(&["EXISTS", "redlocks:queue:{r}"])
            .unwrap()
    };
    wait_until("the other client is queued", async || {
        servers.iter().all(has_waiter)
    })
    .await;
    assert!(holder.flush(FLUSH_TIMEOUT).await);
    servers[2].cmd::<()>(&["DEL", "r"]).unwrap();

    second_after_grant.await;
    servers[victim].kill();
    wait_for_renewals(&guard, 2).await;
    assert!(
        !waiter.is_finished(),
        "the waiter finished after server {victim} crashed"
    );
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Released);
    waiter.await.unwrap().unwrap().release().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn late_refusal_of_stale_extension_does_not_lose_lock() {
    let servers = Servers::start(3).unwrap();
    let builder = Libraries::RedisRs.builder(servers.urls());
    let builder = builder.ttl(10 * LONG).renewal(Renewal::off());
    let redlock = builder.node_timeout(TTL / 5).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    let has_key = |server: &Server| server.cmd::<bool>(&["EXISTS", "r"]).unwrap();
    wait_until("all servers have the key", async || {
        servers.iter().all(has_key)
    })
    .await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    servers[2].cmd::<()>(&["DEL", "r"]).unwrap();

    // The key expires on the first server while that server is paused.
    servers[0].cmd::<()>(&["PEXPIRE", "r", "100"]).unwrap();
    servers[0].suspend();
    guard.extend(10 * LONG).await.unwrap_err();
    wait_until("the key is restored", async || has_key(&servers[2])).await;
    guard.extend(10 * LONG).await.unwrap();

    servers[0].resume();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    // The late refusal starts a key restore, and `flush` only waits for jobs that already exist.
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    guard.check().unwrap();
    assert!(servers.iter().all(has_key));
}
