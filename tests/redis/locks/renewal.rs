//! Verifies renewal, loss detection and expiry after a holder crash against real Redis servers.

use std::{
    env,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use futures::future::join_all;
use redlocks::{Error, Guard, LossReason, Renewal};
use redlocks_tests::{
    FLUSH_TIMEOUT,
    server::{Server, Servers},
    timeouts,
};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{LONG, MS, count_keys, five_servers, wait_for_renewals},
};

also_with_mixed_libraries!(
    quorum_loss_is_reported_before_keys_expire,
    flavor = "multi_thread",
    worker_threads = 2
);
/// A holder that loses its quorum is notified while its keys still exist. A long grace period keeps
/// the keys alive well after the locks become invalid. The virtual-time tests check exactly when
/// the loss is reported.
async fn quorum_loss_is_reported_before_keys_expire(libraries: Libraries) {
    let servers = five_servers();
    let ttl = 6_000 * MS;
    let grace = LONG;
    let builder = libraries
        .builder(servers.urls())
        .ttl(ttl)
        .grace(grace)
        .timeout(LONG)
        .node_timeout(4_000 * MS);
    let redlock = builder.renewal(Renewal::every(1_000 * MS)).build().unwrap();
    let mut guards = Vec::new();
    for number in 0..30 {
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    join_all(guards.iter().map(|guard| wait_for_renewals(guard, 1))).await;
    servers.iter().for_each(Server::suspend);
    let stopped = Instant::now();
    let reasons = join_all(guards.iter().map(Guard::lost)).await;
    assert!(
        reasons.iter().all(|reason| *reason == LossReason::Expired),
        "{reasons:?}"
    );
    // No renewal can have succeeded after the servers were paused.
    let elapsed = stopped.elapsed();
    assert!(elapsed < ttl + grace / 2, "{elapsed:?}");
    assert!(
        guards
            .iter()
            .all(|guard| matches!(guard.check(), Err(Error::Lost { .. })))
    );
    servers.iter().for_each(Server::resume);
    // Drain the backlog of renewals first, or the releases could time out behind it.
    let responds = async || redlock.is_locked("r0").await.is_ok();
    timeouts::wait_until("a quorum responds", responds).await;
    let releases = join_all(guards.into_iter().map(Guard::release)).await;
    for release in releases {
        assert!(
            release.is_released(),
            "the servers must still store the key: {release}"
        );
    }
}

also_with_mixed_libraries!(
    lock_renews_while_minority_is_unresponsive,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn lock_renews_while_minority_is_unresponsive(libraries: Libraries) {
    let servers = Servers::start(3).unwrap();
    let redlock = libraries
        .builder(servers.urls())
        .renewal(Renewal::every(200 * MS))
        .build()
        .unwrap();
    let guard = redlock.lock("r").await.unwrap();
    servers[1].suspend();
    wait_for_renewals(&guard, 5).await;
    servers[1].resume();
    assert!(guard.release().await.is_released());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(
    crashed_holders_lock_expires_after_ttl_and_grace,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn crashed_holders_lock_expires_after_ttl_and_grace(libraries: Libraries) {
    let ttl = 1_000 * MS;
    let grace = 500 * MS;
    if let Ok(urls) = env::var(HOLDER) {
        // This is the child process, which holds the lock until the parent kills it.
        let urls = urls.split(' ').map(ToOwned::to_owned);
        let builder = libraries.builder(urls).ttl(ttl).grace(grace);
        let redlock = builder.node_timeout(ttl / 2).build().unwrap();
        loop {
            let guard = redlock.lock("r").timeout(LONG).await.unwrap();
            println!("\n{HOLDER}");
            // The lock is only lost if the machine stalls.
            guard.lost().await;
        }
    }
    let servers = Servers::start(3).unwrap();
    // The test harness names each thread after its test.
    let test = thread::current();
    let mut holder = Command::new(env::current_exe().unwrap())
        .args(["--include-ignored", "--nocapture", "--exact"])
        .arg(test.name().unwrap())
        .env(HOLDER, servers.urls().join(" "))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    assert!(
        lines.any(|line| line.unwrap() == HOLDER),
        "the holder exited before acquiring the lock"
    );
    // Returns how much longer the key will exist on a majority of servers.
    let remaining_ttl = || {
        let pttl = |server: &Server| server.cmd::<i64>(&["PTTL", "r"]).unwrap().max(0);
        let mut ttls: Vec<_> = servers.iter().map(pttl).collect();
        ttls.sort_unstable();
        Duration::from_millis(ttls[1].unsigned_abs())
    };
    // Wait until the holder has renewed the lock at least once.
    let initial_expiry = Instant::now() + ttl + grace + 10 * MS;
    while Instant::now() + remaining_ttl() < initial_expiry {
        tokio::time::sleep(10 * MS).await;
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
    let killed = Instant::now();
    let left = remaining_ttl();
    assert!(left <= ttl + grace, "{left:?}");
    let redlock = libraries.builder(servers.urls()).build().unwrap();
    loop {
        let is_free_on = |server: &&Server| server.cmd::<u64>(&["EXISTS", "r"]).unwrap() == 0;
        let is_free = servers.iter().filter(is_free_on).count() > 1;
        match redlock.lock("r").try_acquire().await {
            Ok(Some(guard)) => break drop(guard.release().await),
            refused => assert!(!is_free, "{refused:?}"),
        }
        // Wait for cleanup, or keys from this attempt could block the next one.
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
    }
    let free = killed.elapsed();
    assert!(
        free + 10 * MS >= left,
        "acquired after {free:?}, but the keys had {left:?} left"
    );
}

const HOLDER: &str = "REDLOCKS_TEST_HOLDER";
