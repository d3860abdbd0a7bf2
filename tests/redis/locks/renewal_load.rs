//! Verifies that one process can keep thousands of locks renewed on real Redis servers.

use std::{
    env, fs,
    time::{Duration, Instant},
};

use redlocks::Renewal;
use redlocks_tests::{FLUSH_TIMEOUT, timeouts::wait_until};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{MS, count_keys, five_servers},
};

also_with_mixed_libraries!(
    #[ignore = "slow"]
    one_process_renews_thousands_of_locks,
    flavor = "multi_thread",
    worker_threads = 2
);
/// One process keeps all of its locks renewed. Set `HOLD_LOCKS` to change the number of locks and
/// `HOLD_SECS` for a minimum duration.
async fn one_process_renews_thousands_of_locks(libraries: Libraries) {
    let servers = five_servers();
    let locks = env::var("HOLD_LOCKS").map_or(1_000, |locks| locks.parse().unwrap());
    let seconds = env::var("HOLD_SECS").map_or(0, |seconds| seconds.parse().unwrap());
    let redlock = libraries
        .builder(servers.urls())
        .renewal(Renewal::every(3_000 * MS))
        .build()
        .unwrap();
    let warm = redlock.lock("warm").await.unwrap();
    let memory = proc_status("VmRSS");
    let mut guards = Vec::with_capacity(locks);
    for number in 0..locks {
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    // RSS covers the whole process, so other tests may have caused it to shrink.
    let memory = proc_status("VmRSS").saturating_sub(memory);
    let start = Instant::now();
    let before = cpu_time();
    let renewed = || servers[0].calls("evalsha").unwrap();
    let earlier = renewed();
    for _ in (0..).take_while(|round| *round < 2 || start.elapsed().as_secs() < seconds) {
        let ends: Vec<_> = guards
            .iter()
            .map(|guard| guard.lease().valid_until())
            .collect();
        for (guard, end) in guards.iter().zip(ends) {
            wait_until("each lock is renewed", async || {
                guard.lease().valid_until() > end
            })
            .await;
        }
    }
    let held = start.elapsed();
    let used = cpu_time() - before;
    wait_until("the renewals reach the first server", async || {
        renewed() - earlier >= locks as u64
    })
    .await;
    let renewals = renewed() - earlier;
    let lost = guards.iter().filter(|guard| !guard.is_valid()).count();
    println!(
        "{locks} locks held for {held:?}: {lost} lost, {renewals} renewals on one server; \
         {:.1} µs of CPU per lock per second, {:.2} KiB per lock",
        used.as_secs_f64() * 1e6 / locks as f64 / held.as_secs_f64(),
        memory as f64 / locks as f64,
    );
    assert_eq!(lost, 0);

    drop((guards, warm));
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

/// Reads a field from `/proc/self/status`, in KiB.
fn proc_status(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the CPU time used by this process, at 10 ms resolution.
fn cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    // Skip past the process name in field 2, which may contain spaces. That leaves field 3 at index
    // 0. User and system time are fields 14 and 15.
    let fields: Vec<_> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}
