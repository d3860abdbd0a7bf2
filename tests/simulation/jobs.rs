//! Periods and windows of scheduled jobs.

use std::time::Duration;

use futures::FutureExt;
use redlock_core::{Error, Retry};

use crate::harness::{Fleet, MS, SECOND};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_daily_job_runs_once_a_day_at_any_hour_and_with_daylight_saving_time() {
    let same_run = [MS, 5 * SECOND, HOUR, 12 * HOUR - SECOND].map(|later| (later, None));
    let next_run = [12, 23, 24, 25].map(|hours| (hours * HOUR, Some(())));
    for hour in 0..24 {
        for (later, expected) in same_run.into_iter().chain(next_run) {
            let fleet = Fleet::new(1, MS);
            let job = fleet.process().once_per_tick("report", 24 * HOUR);
            let run = || fleet.sim.block_on(job.run(async |_| ())).unwrap();
            fleet.sim.advance(hour * HOUR);
            assert_eq!(run(), Some(()));
            fleet.sim.advance(later);
            assert_eq!(run(), expected, "{later:?} after hour {hour}");
        }
    }
}

#[test]
fn a_host_that_waits_for_periods_still_finds_the_mark_of_a_later_start() {
    let fleet = Fleet::new(1, MS);
    let job = || fleet.process().once_per_tick("report", 10 * SECOND);
    let (early, late) = (job().configure_lock(|lock| lock.timeout(HOUR)), job());
    // The two starts are in different time buckets.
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
fn an_outage_ends_a_job_after_its_window_or_its_attempts() {
    let fleet = Fleet::new(1, MS);
    fleet.nodes()[0].crash();
    let job = fleet.process().once("report", 1, 30 * SECOND);
    let exact = job.clone().configure_lock(|lock| lock.retry(Retry::none()));
    for (job, expected) in [(job, 30 * SECOND), (exact, Duration::ZERO)] {
        let check = |result| assert!(matches!(result, Err(Error::Unavailable(_))));
        let took = fleet.time(job.run(async |_| ()).map(check));
        assert!(
            (expected..expected + 2 * SECOND).contains(&took),
            "{took:?}"
        );
    }
}

#[test]
fn a_timeout_ends_the_reading_of_the_mark() {
    let fleet = Fleet::new(1, MS);
    fleet.nodes()[0].hang();
    let job = fleet
        .process()
        .once_per_tick("report", HOUR)
        .configure_lock(|lock| lock.timeout(200 * MS));
    let check = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
    assert_eq!(fleet.time(job.run(async |_| ()).map(check)), 200 * MS);
}
