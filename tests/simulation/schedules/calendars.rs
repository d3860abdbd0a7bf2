//! Schedules with long or uneven intervals, and clock changes.

use redlock_core::Schedule;

use super::fleet::{DAY, Fleet, HOUR, on_seeds, secs};

#[test]
fn weekday_schedule_catches_up_on_friday_during_weekend() {
    on_seeds(1, |fleet| {
        fleet.release.expression = "0 9 * * MON-FRI";
        // A week of rereads would dominate the test's run time.
        fleet.release.configure = |schedule| schedule.poll_interval(secs(HOUR));
        fleet.start(2);
        fleet.go_to(4 * DAY);
        fleet.stop_all();
        fleet.go_to(6 * DAY);
        fleet.start(2);
        let ticks = [0, 1, 2, 3, 4, 7].map(|day| day * DAY + 9 * HOUR);
        fleet.assert_finished_by(8 * DAY, &ticks);
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn monthly_schedule_survives_deploys() {
    // The first days of February, March and April.
    assert_ticks_survive_deploys("@monthly", &[28, 56, 87]);
}

#[test]
fn yearly_schedule_survives_deploys() {
    // The second year is a leap year.
    assert_ticks_survive_deploys("@yearly", &[362, 728, 1093]);
}

/// Asserts that each tick finishes once if hosts only run for an hour at a time: six days after the
/// tick, and just before the next one.
fn assert_ticks_survive_deploys(expression: &'static str, days: &[u64]) {
    let ticks: Vec<_> = days.iter().map(|day| day * DAY).collect();
    let run_for_an_hour = |fleet: &mut Fleet| {
        fleet.start(2);
        fleet.wait(60);
        fleet.deploy();
        fleet.wait(HOUR);
        fleet.stop_all();
    };
    on_seeds(3, |fleet| {
        fleet.release.expression = expression;
        run_for_an_hour(fleet);
        for tick in &ticks {
            for time in [tick - 2 * HOUR, tick + 6 * DAY] {
                fleet.go_to(time);
                run_for_an_hour(fleet);
            }
        }
        fleet.assert_finished_by(fleet.now(), &ticks);
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
#[ignore = "slow"]
fn daily_jobs_run_once_a_day_through_clock_changes_in_london() {
    let zone = |schedule: Schedule| schedule.time_zone("Europe/London");
    assert_runs_once_a_day(zone, [(83, 60, 0, 60), (300, 60, 60, 0)]);
}

#[test]
#[ignore = "slow"]
fn daily_jobs_run_once_a_day_through_clock_changes_in_berlin() {
    let zone = |schedule: Schedule| schedule.time_zone("Europe/Berlin");
    assert_runs_once_a_day(zone, [(83, 120, 60, 120), (300, 120, 120, 60)]);
}

#[test]
#[ignore = "slow"]
fn daily_jobs_run_once_a_day_through_clock_changes_in_new_york() {
    let zone = |schedule: Schedule| schedule.time_zone("America/New_York");
    assert_runs_once_a_day(zone, [(69, 120, -300, -240), (307, 60, -240, -300)]);
}

#[test]
#[ignore = "slow"]
fn daily_jobs_run_once_a_day_through_clock_changes_on_lord_howe() {
    let zone = |schedule: Schedule| schedule.time_zone("Australia/Lord_Howe");
    assert_runs_once_a_day(zone, [(90, 90, 660, 630), (272, 120, 630, 660)]);
}

/// A change of the clocks: its day, the first local time that is skipped or repeated, and the
/// offsets from UTC before and after. Times are in minutes.
type ClockChange = (i64, i64, i64, i64);

/// Asserts the exact ticks of jobs at 00:00, 01:30 and 02:30 on the three days around each change.
fn assert_runs_once_a_day(zone: fn(Schedule) -> Schedule, changes: [ClockChange; 2]) {
    for (change_day, first_affected, before, after) in changes {
        for (expression, local) in [("0 0 * * *", 0), ("30 1 * * *", 90), ("30 2 * * *", 150)] {
            let first_unaffected = first_affected + (after - before).abs();
            let tick = |day: i64| {
                let minute = if (day, local) >= (change_day, first_unaffected) {
                    local - after
                } else if day == change_day && after > before {
                    // A skipped time runs as soon as the clocks have changed.
                    local.min(first_affected) - before
                } else {
                    local - before
                };
                u64::try_from((day * 24 * 60 + minute) * 60).unwrap()
            };
            let ticks = [change_day - 1, change_day, change_day + 1].map(tick);
            on_seeds(1, |fleet| {
                fleet.release.expression = expression;
                fleet.release.configure = zone;
                fleet.go_to(ticks[0] - HOUR);
                fleet.start(2);
                fleet.assert_finished_by(ticks[2] + 3 * HOUR, &ticks);
                assert_eq!(fleet.history().missed, []);
            });
        }
    }
}
