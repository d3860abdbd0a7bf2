//! Long-held locks on real servers: renewal, loss, and the lock of a killed process.

use std::{
    env, fs,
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
    support::{LONG, MS, count_keys, five, wait_for_renewals, wait_until},
};

also_with_mixed_libraries!(
    when_all_servers_hang_each_loss_is_reported_before_the_keys_expire,
    flavor = "multi_thread",
    worker_threads = 2
);
/// The keys outlive the validity by a long grace period. The virtual-time tests check exactly when
/// the loss is reported.
async fn when_all_servers_hang_each_loss_is_reported_before_the_keys_expire(libraries: Libraries) {
    let servers = five();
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
    servers.iter().for_each(Server::stop);
    let stopped = Instant::now();
    let reasons = join_all(guards.iter().map(Guard::lost)).await;
    assert!(
        reasons.iter().all(|reason| *reason == LossReason::Expired),
        "{reasons:?}"
    );
    // No server can have renewed a lock after it was stopped.
    let took = stopped.elapsed();
    assert!(took < ttl + grace / 2, "{took:?}");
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
    a_lock_is_renewed_while_a_minority_hangs,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn a_lock_is_renewed_while_a_minority_hangs(libraries: Libraries) {
    let servers = Servers::start(3).unwrap();
    let redlock = libraries
        .builder(servers.urls())
        .renewal(Renewal::every(200 * MS))
        .build()
        .unwrap();
    let guard = redlock.lock("r").await.unwrap();
    servers[1].stop();
    wait_for_renewals(&guard, 5).await;
    servers[1].resume();
    assert!(guard.release().await.is_released());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(
    #[ignore = "slow"]
    one_process_renews_thousands_of_locks,
    flavor = "multi_thread",
    worker_threads = 2
);
/// `HOLD_LOCKS` sets the number of locks, `HOLD_SECS` the minimum duration.
async fn one_process_renews_thousands_of_locks(libraries: Libraries) {
    let servers = five();
    let locks = env::var("HOLD_LOCKS").map_or(1_000, |locks| locks.parse().unwrap());
    let seconds = env::var("HOLD_SECS").map_or(0, |seconds| seconds.parse().unwrap());
    let redlock = libraries
        .builder(servers.urls())
        .renewal(Renewal::every(3_000 * MS))
        .build()
        .unwrap();
    let warm = redlock.lock("warm").await.unwrap();
    let memory = status("VmRSS");
    let mut guards = Vec::with_capacity(locks);
    for number in 0..locks {
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    // The memory of the whole process, which may have decreased because of other tests.
    let memory = status("VmRSS").saturating_sub(memory);
    let start = Instant::now();
    let before = processor_time();
    let renewed = || servers[0].calls("evalsha").unwrap();
    let earlier = renewed();
    for _ in (0..).take_while(|round| *round < 2 || start.elapsed().as_secs() < seconds) {
        let ends: Vec<_> = guards
            .iter()
            .map(|guard| guard.lease().valid_until())
            .collect();
        for (guard, end) in guards.iter().zip(ends) {
            wait_until("each lock is renewed", || guard.lease().valid_until() > end).await;
        }
    }
    let held = start.elapsed();
    let used = processor_time() - before;
    wait_until("the first server has the renewals", || {
        renewed() - earlier >= locks as u64
    })
    .await;
    let renewals = renewed() - earlier;
    let lost = guards.iter().filter(|guard| !guard.is_valid()).count();
    println!(
        "{locks} locks held for {held:?}: {lost} lost, {renewals} renewals on one server; \
         {:.1} µs of processor a lock and second, {:.2} KiB a lock",
        used.as_secs_f64() * 1e6 / locks as f64 / held.as_secs_f64(),
        memory as f64 / locks as f64,
    );
    assert_eq!(lost, 0);

    drop((guards, warm));
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(
    the_lock_of_a_killed_process_is_free_after_ttl_and_grace,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn the_lock_of_a_killed_process_is_free_after_ttl_and_grace(libraries: Libraries) {
    let ttl = 1_000 * MS;
    let grace = 500 * MS;
    if let Ok(urls) = env::var(HOLDER) {
        // This is the holder, which the test will kill.
        let urls = urls.split(' ').map(ToOwned::to_owned);
        let builder = libraries.builder(urls).ttl(ttl).grace(grace);
        let redlock = builder.node_timeout(ttl / 2).build().unwrap();
        loop {
            let guard = redlock.lock("r").timeout(LONG).await.unwrap();
            println!("\n{HOLDER}");
            // The lock is lost only if the machine paused.
            guard.lost().await;
        }
    }
    let servers = Servers::start(3).unwrap();
    // The thread of a test has the name of the test.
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
        "the holder has exited"
    );
    // For how long a majority still stores the key.
    let kept = || {
        let kept = |server: &Server| server.cmd::<i64>(&["PTTL", "r"]).unwrap().max(0);
        let mut kept: Vec<_> = servers.iter().map(kept).collect();
        kept.sort_unstable();
        Duration::from_millis(kept[1].unsigned_abs())
    };
    let first_end = Instant::now() + ttl + grace + 10 * MS;
    while Instant::now() + kept() < first_end {
        tokio::time::sleep(10 * MS).await;
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
    let killed = Instant::now();
    let left = kept();
    assert!(left <= ttl + grace, "{left:?}");
    let redlock = libraries.builder(servers.urls()).build().unwrap();
    loop {
        let is_free_on = |server: &&Server| server.cmd::<u64>(&["EXISTS", "r"]).unwrap() == 0;
        let is_free = servers.iter().filter(is_free_on).count() > 1;
        match redlock.lock("r").try_acquire().await {
            Ok(Some(guard)) => break drop(guard.release().await),
            refused => assert!(!is_free, "{refused:?}"),
        }
        // Wait for the clean-up, or keys from this attempt could block the next one.
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
    }
    let free = killed.elapsed();
    assert!(
        free + 10 * MS >= left,
        "free after {free:?}, although servers kept it for {left:?}"
    );
}

/// A value from `/proc/self/status`, in KiB.
fn status(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// The processor time that this process has used, with a resolution of 10 ms.
fn processor_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    // The name in field 2 may contain spaces. After it, the state is field 3, and the times are
    // fields 14 and 15.
    let fields: Vec<_> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

const HOLDER: &str = "REDLOCKS_TEST_HOLDER";
