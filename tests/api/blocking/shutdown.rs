//! Verifies that jobs and schedules can be stopped from another thread, and steered.

use std::thread;

use redlocks::{
    blocking::Shutdown,
    recipes::{RetryOutcome, ScheduleState},
};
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

#[test]
fn schedule_is_inspected_and_rerun_without_async_code() {
    let shutdown = Shutdown::new();
    let redlock = Nodes::new().redlock_with_long_ttl();
    let schedule = redlock.schedule("job", "0 0 29 2 *");
    let status = schedule.status().unwrap();
    assert_eq!(status.state(), ScheduleState::NoRecord);
    assert_eq!(schedule.next_tick().unwrap(), status.next_tick());
    let next = schedule.next_tick_after(status.latest_tick()).unwrap();
    assert_eq!(next, status.next_tick());
    assert_eq!(schedule.retry().unwrap(), RetryOutcome::BeforeAdoption);
    assert_eq!(schedule.rerun().unwrap(), RetryOutcome::Due);
    schedule
        .run_with_shutdown(&shutdown, |_| shutdown.request())
        .unwrap();
    let success = schedule.status().unwrap().last_success().unwrap();
    assert_eq!(success.tick(), status.latest_tick());
}
