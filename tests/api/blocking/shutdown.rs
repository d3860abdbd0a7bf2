//! Verifies that jobs and schedules can be stopped from another thread.

use std::thread;

use redlocks::blocking::Shutdown;
use redlocks_tests::timeouts::block_until;

use super::support::{LONG, Nodes};

#[test]
fn shutdown_ends_wait_for_job() {
    let nodes = Nodes::new();
    let holder = nodes.redlock_with_long_ttl();
    let _running = holder.lock("job").unwrap();
    let shutdown = Shutdown::new();
    let job = nodes.redlock_with_long_ttl().once("job", 1, LONG);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| job.run_with_shutdown(&shutdown, |_| ()));
        block_until("the job waits", || {
            holder.inspect("job").unwrap().waiting() > 0
        });
        shutdown.request();
        assert_eq!(waiter.join().unwrap().unwrap(), None);
    });
}

#[test]
fn shutdown_lets_running_job_finish() {
    let shutdown = Shutdown::new();
    let job = Nodes::new().redlock_with_long_ttl().once("job", 1, LONG);
    let first = job.run_with_shutdown(&shutdown, |_| shutdown.request());
    assert_eq!(first.unwrap(), Some(()));
    assert!(shutdown.is_requested());
    assert_eq!(job.run(|_| ()).unwrap(), None);
}

#[test]
fn schedule_survives_error_and_panic_until_shutdown() {
    let shutdown = Shutdown::new();
    let redlock = Nodes::new().redlock_with_long_ttl();
    let schedule = redlock.schedule("job", "* * * * * *").fenced();
    let mut fences = Vec::new();
    let result = schedule.run_with_shutdown(&shutdown, |tick| {
        fences.push(tick.fence());
        match fences.len() {
            1 => return Err("failed"),
            2 => panic!("a bug in the job"),
            _ => shutdown.request(),
        }
        Ok(())
    });
    result.unwrap();
    assert!(fences.len() == 3 && fences.is_sorted(), "{fences:?}");
}
