//! Verifies the periods, windows and timeouts of scheduled jobs in the simulator.

use std::time::Duration;

use futures::FutureExt;
use redlock_core::{Error, Retry};

use crate::harness::{Fleet, MS, SECOND};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn daily_job_reruns_only_after_half_a_period() {
    let same_run = [MS, 5 * SECOND, HOUR, 12 * HOUR - SECOND].map(|delay| (delay, None));
    let next_run = [12, 23, 24, 25].map(|hours| (hours * HOUR, Some(())));
    for hour in 0..24 {
        for (delay, expected) in same_run.into_iter().chain(next_run) {
            let fleet = Fleet::new(1, MS);
            let job = fleet.process().once_per_tick("report", 24 * HOUR);
            let run = || fleet.sim.block_on(job.run(async |_| ())).unwrap();
            fleet.sim.advance(hour * HOUR);
            assert_eq!(run(), Some(()));
            fleet.sim.advance(delay);
            assert_eq!(run(), expected, "{delay:?} after hour {hour}");
        }
    }
}

#[test]
fn delayed_host_skips_completed_job() {
    let fleet = Fleet::new(1, MS);
    let job = || fleet.process().once_per_tick("report", 10 * SECOND);
    let (early, late) = (job().configure_lock(|lock| lock.timeout(HOUR)), job());
    // Start the two calls in different time buckets.
    fleet.sim.advance(4 * SECOND);
    let mut waiting = Box::pin(early.run(async |_| ()));
    fleet.poll_for(MS, &mut waiting);
    fleet.sim.advance(2 * SECOND);
    let sim = fleet.sim.clone();
    fleet.spawn(async move {
        late.run(|_| sim.sleep(60 * SECOND))
            .await
            .map(drop)
            .unwrap()
    });
    fleet.sim.advance(10 * MS);
    assert_eq!(fleet.sim.block_on(waiting).unwrap(), None);
}

#[test]
fn job_fails_in_outage_once_window_or_retries_run_out() {
    let fleet = Fleet::new(1, MS);
    fleet.nodes()[0].crash();
    let job = fleet.process().once("report", 1, 30 * SECOND);
    let no_retry = job.clone().configure_lock(|lock| lock.retry(Retry::none()));
    // A short window doesn't reduce the default policy's five seconds.
    let short_window = fleet.process().once("report", 1, SECOND);
    for (job, expected) in [
        (job, 30 * SECOND),
        (short_window, 5 * SECOND),
        (no_retry, Duration::ZERO),
    ] {
        let assert_error = |result| assert!(matches!(result, Err(Error::Unavailable(_))));
        let elapsed = fleet.time(job.run(async |_| ()).map(assert_error));
        assert!(
            (expected..expected + 2 * SECOND).contains(&elapsed),
            "{elapsed:?}"
        );
    }
}

#[test]
fn timeout_applies_to_reading_job_mark() {
    let fleet = Fleet::new(1, MS);
    fleet.nodes()[0].hang();
    let job = fleet
        .process()
        .once_per_tick("report", HOUR)
        .configure_lock(|lock| lock.timeout(200 * MS));
    let assert_error = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
    assert_eq!(
        fleet.time(job.run(async |_| ()).map(assert_error)),
        200 * MS
    );
}
