//! Hosts whose wall clocks are wrong, or jump.

use std::time::Duration;

use super::fleet::{DAY, END, Fault, HOUR, on_each_topology, secs};

#[test]
fn ticks_stay_in_order_when_faster_clock_joins() {
    on_each_topology(|fleet| {
        fleet.release.expression = "* * * * * *";
        fleet.release.job_duration = Duration::from_millis(300);
        for (index, skew) in [0, 3].into_iter().enumerate() {
            fleet.start(1);
            fleet.set_skew(index, skew);
            fleet.sim.advance(Duration::from_millis(10_500));
        }
        fleet.wait(20);
        let mut ticks = fleet.history().finished.clone();
        assert!(ticks.len() >= 39, "{ticks:?}");
        ticks.sort_unstable();
        ticks.dedup();
        fleet.assert_finished_by(fleet.now(), &ticks);
    });
}

#[test]
fn suspended_host_starts_tick_on_time() {
    on_each_topology(|fleet| {
        // A reread would notice the new time too.
        fleet.release.configure = |schedule| schedule.poll_interval(Duration::MAX);
        fleet.start(1);
        fleet.go_to(2 * HOUR - 1500);
        fleet.hosts[0].process.step_clock_forward(secs(1200));
        fleet.set_skew(0, 1200);
        fleet.assert_every_tick_finishes();
        let start = fleet.starts(2 * HOUR)[0] + 1200;
        assert!(start <= 2 * HOUR + 10, "started late: {start}");
    });
}

#[test]
fn schedule_resumes_after_clock_that_was_a_day_ahead_is_corrected() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.set_skew(0, 24 * 3600);
        fleet.go_to(2 * HOUR + 1500);
        fleet.set_skew(0, 0);
        // The host couldn't know that these were wrong.
        fleet.history().finished.retain(|tick| *tick < 24 * HOUR);
        fleet.history().starts.retain(|start| start.0 < 24 * HOUR);
        fleet.assert_every_tick_finishes();
        let reported = fleet.history().last_successes.last().copied().flatten();
        assert!(reported <= Some(END), "{reported:?} is in the future");
    });
}

#[test]
fn host_that_boots_with_old_clock_keeps_recorded_adoption() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.wait(10);
        fleet.start(1);
        fleet.set_skew(1, -30 * 24 * 3600);
        fleet.wait(20);
        fleet.set_skew(1, 0);
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn clock_that_briefly_goes_back_runs_nothing_from_before_adoption() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.wait(1200);
        fleet.set_skew(0, -30 * 24 * 3600);
        fleet.wait(20);
        fleet.set_skew(0, 0);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn adoption_by_clock_that_is_a_day_ahead_does_not_stop_schedule() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.set_skew(0, 24 * 3600);
        fleet.wait(10);
        fleet.stop(0);
        fleet.start(1);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn attempt_by_clock_that_is_ahead_does_not_delay_retry() {
    on_each_topology(|fleet| {
        fleet.release.expression = "0 1 * * *";
        fleet.start(1);
        fleet.wait(10);
        fleet.history().next_fault = Some(Fault::Hang);
        fleet.set_skew(0, 20 * 3600);
        fleet.wait(20);
        fleet.kill(0);
        fleet.start(1);
        fleet.assert_finished_by(END, &[HOUR]);
    });
}

#[test]
fn early_tick_of_faster_clock_does_not_revive_exhausted_one() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.release.job_duration = secs(1);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.start(2);
        fleet.go_to(HOUR + 900);
        fleet.set_skew(0, 600);
        fleet.assert_finished_by(END, &[2 * HOUR, 3 * HOUR]);
    });
}

#[test]
fn host_checks_clock_again_once_it_has_lock() {
    on_each_topology(|fleet| {
        fleet.start(2);
        fleet.go_to(HOUR - 100);
        fleet.history().next_fault = Some(Fault::FailAtEnd);
        // The waiting host gets the lock before its timer lets it notice the jump.
        fleet.go_to(HOUR + 596);
        let runner = fleet.take_runner().unwrap();
        fleet.signal(runner);
        fleet.set_skew(1 - runner, 3600);
        fleet.assert_finished_by(HOUR + 1800, &[2 * HOUR]);
    });
}

#[test]
fn clock_that_is_set_back_repeats_nothing() {
    on_each_topology(|fleet| {
        fleet.release.job_duration = secs(1);
        fleet.start(1);
        fleet.go_to(2 * HOUR + 60);
        fleet.set_skew(0, -120);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn clock_that_is_set_back_does_not_run_tick_that_it_has_not_passed() {
    on_each_topology(|fleet| {
        fleet.go_to(DAY + 1800);
        fleet.start(1);
        // By its new clock and its uptime, the host seems to have started before the latest tick.
        fleet.go_to(DAY + HOUR + 1200);
        fleet.set_skew(0, -20 * 3600);
        fleet.wait(20);
        fleet.set_skew(0, 0);
        fleet.assert_finished_by(DAY + 2 * HOUR + 900, &[DAY + HOUR, DAY + 2 * HOUR]);
    });
}

#[test]
fn missed_ticks_are_reported_after_clock_is_corrected() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(HOUR + 900);
        fleet.set_skew(0, 24 * 3600);
        fleet.wait(900);
        fleet.set_skew(0, 0);
        fleet.go_to(2 * HOUR + 900);
        fleet.history().missed.clear();
        fleet.hosts[0].process.freeze(secs(2 * HOUR));
        fleet.go_to(4 * HOUR + 1800);
        let missed = [("2027-01-04T03:00:00Z".to_owned(), 1)];
        assert_eq!(fleet.history().missed, missed);
    });
}
