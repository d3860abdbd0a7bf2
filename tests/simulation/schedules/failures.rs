//! Jobs that fail, panic, hang or crash their process.

use redlock_core::{Renewal, Retry};

use super::fleet::{END, Fault, Fleet, HOUR, on_each_topology, secs};

#[test]
fn only_host_retries_failed_job() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn only_host_survives_panic() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::Panic);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn fleet_makes_five_attempts_with_growing_delays() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.history().fault = Some(Fault::Fail);
        fleet.assert_finished_by(2 * HOUR - 100, &[]);
        assert_delays(fleet, HOUR, [14, 56, 225, 900]);
    });
}

#[test]
fn retry_delays_follow_allowed_lateness_up_to_a_day() {
    on_each_topology(|fleet| {
        fleet.release.expression = "0 1 * * MON";
        fleet.start(1);
        fleet.history().fault = Some(Fault::Fail);
        fleet.assert_finished_by(10 * HOUR, &[]);
        assert_delays(fleet, HOUR, [337, 1350, 5400, 21_600]);
    });
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.start_within(secs(1024));
        fleet.start(1);
        fleet.history().fault = Some(Fault::Fail);
        fleet.assert_finished_by(2 * HOUR - 100, &[]);
        assert_delays(fleet, HOUR, [4, 16, 64, 256]);
    });
}

/// Asserts the time between a tick's attempts, allowing for the hosts' clock skew.
#[track_caller]
fn assert_delays(fleet: &Fleet, tick: u64, expected: [u64; 4]) {
    let starts = fleet.starts(tick);
    let delays: Vec<_> = starts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let is_close = |(delay, expected): (&u64, u64)| delay.abs_diff(expected) <= 4;
    assert!(
        delays.len() == 4 && delays.iter().zip(expected).all(is_close),
        "wrong delays: {delays:?}"
    );
}

#[test]
fn tick_outlasts_five_minute_failure_of_its_database() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 10);
        fleet.history().fault = Some(Fault::Fail);
        fleet.go_to(2 * HOUR + 300);
        fleet.history().fault = None;
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn job_that_crashes_its_process_stops_after_five_attempts() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().fault = Some(Fault::CrashProcess);
        for time in (2 * HOUR..3 * HOUR - 100).step_by(20) {
            fleet.go_to(time);
            let crashes = std::mem::take(&mut fleet.history().crashes);
            fleet.start(crashes);
        }
        fleet.history().fault = None;
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
        assert_eq!(fleet.starts(2 * HOUR).len(), 5);
    });
}

#[test]
fn job_that_trips_liveness_probe_stops_after_five_attempts() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        fleet.take_runner();
        fleet.keep_replacing_runner(3 * HOUR - 100);
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
    });
}

#[test]
fn only_latest_tick_runs_after_hung_run_is_killed() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::Hang);
        fleet.go_to(4 * HOUR + 100 + fleet.random(900));
        // Both waiting hosts have already noticed.
        let missed = ("2027-01-04T03:00:00Z".to_owned(), 1);
        assert_eq!(fleet.history().missed, [missed.clone(), missed]);
        fleet.kill(fleet.take_runner().unwrap());
        fleet.start(1);
        fleet.assert_finished_by(END + 2 * HOUR, &[HOUR, 4 * HOUR, 5 * HOUR]);
    });
}

#[test]
fn max_hold_cancels_hung_run() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_hold(secs(900));
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::Hang);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn retry_gets_nearly_all_of_max_hold() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_hold(secs(10));
        fleet.release.job_duration = secs(9);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.start(1);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn builder_limits_do_not_apply() {
    on_each_topology(|fleet| {
        fleet.release.builder = |builder| {
            let builder = builder.timeout(secs(1)).max_hold(secs(30));
            builder.renewal(Renewal::off()).retry(Retry::none())
        };
        fleet.start(3);
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().starts.len(), 3);
    });
}

#[test]
fn long_run_delays_next_tick_without_being_interrupted() {
    on_each_topology(|fleet| {
        fleet.release.job_duration = secs(HOUR + 2400);
        fleet.start(3);
        // The runs end at 2:40, 4:20 and 6:00.
        fleet.assert_finished_by(6 * HOUR + 60, &[HOUR, 2 * HOUR, 4 * HOUR]);
    });
}

#[test]
fn tick_does_not_start_later_than_allowed() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.start_within(secs(300));
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.stop(0);
        fleet.go_to(2 * HOUR + 300);
        fleet.start(1);
        fleet.wait(1);
        let missed = [("2027-01-04T02:00:00Z".to_owned(), 1)];
        assert_eq!(fleet.history().missed, missed);
        fleet.stop(0);
        fleet.go_to(3 * HOUR + 290);
        fleet.start(1);
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
    });
}

#[test]
fn waiting_host_does_not_take_over_later_than_allowed() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.start_within(secs(300));
        fleet.start(3);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::FailAtEnd);
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
    });
}
