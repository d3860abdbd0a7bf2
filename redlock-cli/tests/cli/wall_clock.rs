//! Verifies that forward wall-clock jumps neither cut a wait short nor expire a lock, using real
//! Redis servers and a fake clock in the CLI process.

use std::time::{Duration, Instant};

use crate::support::{RunningCommand, TestCli};

/// An `LD_PRELOAD` library that advances the wall clock by an hour every 100 ms.
const JUMPING_CLOCK: &str = r"
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>

    int clock_gettime(clockid_t clock, struct timespec *time) {
        static long start;
        struct timespec now;
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
        long tenths = now.tv_sec * 10 + now.tv_nsec / 100000000;
        if (!start) start = tenths;
        int result = syscall(SYS_clock_gettime, clock, time);
        if (clock == CLOCK_REALTIME) time->tv_sec += 3600 * (tenths - start);
        return result;
    }
";

#[test]
fn clock_jump_does_not_cut_wait_short() {
    let cli = TestCli::start();
    let library = cli.compile_library(JUMPING_CLOCK);
    // Disable notifications so that the waiter polls, reading its clock on every attempt.
    for server in cli.servers.iter() {
        server
            .cmd::<()>(&["ACL", "SETUSER", "default", "-subscribe"])
            .unwrap();
    }
    cli.lock("a", "10m");

    let started = Instant::now();
    let mut waiter = cli.command(&["lock", "a", "10m", "--wait", "4s"]);
    let (code, stderr) = RunningCommand::start(waiter.env("LD_PRELOAD", library)).wait();

    assert_eq!(code, Some(1), "{stderr}");
    // The last attempt starts a little before the timeout.
    assert!(
        started.elapsed() > Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );
}

#[test]
fn clock_jump_does_not_expire_held_lock() {
    let cli = TestCli::start();
    let library = cli.compile_library(JUMPING_CLOCK);

    let mut job = cli.command(&["run", "a", "--ttl", "10m", "--", "sleep", "2"]);
    let result = RunningCommand::start(job.env("LD_PRELOAD", library)).wait();

    assert_eq!(result, (Some(0), String::new()));
}
