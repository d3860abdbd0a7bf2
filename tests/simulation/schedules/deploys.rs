//! Deploys, shutdowns and changes of the schedule.

use redlock_testkit::MemoryNode;

use super::fleet::{DAY, END, Fault, HOUR, on_each_topology, on_seeds, secs};

#[test]
fn first_deploy_starts_with_next_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().starts.len(), 3);
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn deploy_during_run_finishes_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_into_second_run();
        fleet.deploy();
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn deploy_during_very_first_run_finishes_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(HOUR + 10 + fleet.random(400));
        fleet.deploy();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn only_host_restarting_across_first_tick_catches_up() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(HOUR - 40);
        fleet.stop(0);
        fleet.go_to(HOUR + 5);
        fleet.start(1);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn hosts_that_were_down_run_latest_tick_and_report_the_rest() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR - 900);
        fleet.stop_all();
        fleet.go_to(4 * HOUR + 100 + fleet.random(1000));
        fleet.start(3);
        fleet.assert_finished_by(END + HOUR, &[HOUR, 4 * HOUR]);
        let mut missed = fleet.history().missed.clone();
        missed.dedup();
        assert_eq!(missed, [("2027-01-04T02:00:00Z".to_owned(), 2)]);
    });
}

#[test]
fn deploy_after_data_loss_runs_nothing_extra() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 900);
        fleet.outage(MemoryNode::crash_with_data_loss, 3);
        fleet.go_to(2 * HOUR + 1000 + fleet.random(1000));
        fleet.deploy();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn moved_schedule_starts_with_its_next_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 1000 + fleet.random(1000));
        fleet.release.expression = "5 * * * *";
        fleet.deploy();
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR, 3 * HOUR + 300]);
    });
}

#[test]
fn changed_time_zone_starts_with_its_next_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 1000 + fleet.random(1000));
        // This zone is 5:45 ahead of UTC.
        fleet.release.configure = |schedule| schedule.time_zone("Asia/Kathmandu");
        fleet.deploy();
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR, 3 * HOUR + 900]);
    });
}

#[test]
fn added_tick_in_the_past_does_not_run() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 2000 + fleet.random(1000));
        fleet.release.expression = "0,30 * * * *";
        fleet.deploy();
        fleet.assert_finished_by(END - 100, &[HOUR, 2 * HOUR, 3 * HOUR]);
    });
}

#[test]
fn changed_schedule_retries_recorded_tick() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_into_second_run();
        fleet.release.expression = "0 1-23 * * *";
        fleet.deploy();
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn rollback_of_changed_schedule_runs_nothing_extra() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(HOUR + 1000);
        fleet.release.expression = "5 * * * *";
        fleet.deploy();
        fleet.go_to(2 * HOUR + 1000 + fleet.random(1000));
        fleet.release.expression = "0 * * * *";
        fleet.deploy();
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR + 300, 3 * HOUR]);
    });
}

#[test]
fn old_schedule_does_not_retry_after_later_tick_of_new_one() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(2 * HOUR - 100);
        fleet.history().next_fault = Some(Fault::FailAtEnd);
        fleet.release.expression = "5 * * * *";
        fleet.start(1);
        fleet.go_to(2 * HOUR + 2500);
        fleet.stop(0);
        fleet.assert_finished_by(END, &[HOUR, 2 * HOUR + 300, 3 * HOUR + 300]);
    });
}

#[test]
fn single_attempt_is_not_repeated_after_deploy() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(1);
        fleet.start(3);
        fleet.go_into_second_run();
        fleet.deploy();
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
        assert_eq!(fleet.starts(2 * HOUR).len(), 1);
    });
}

#[test]
fn tick_survives_killed_runners_for_fifteen_minutes() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 30);
        fleet.keep_replacing_runner(2 * HOUR + 900);
        fleet.assert_every_tick_finishes();
    });
}

/// The book states this limit.
#[test]
fn killed_runners_use_up_attempts_within_half_an_hour() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(2 * HOUR + 30);
        fleet.keep_replacing_runner(2 * HOUR + 1800);
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
        assert_eq!(fleet.starts(2 * HOUR).len(), 5);
    });
}

/// The book states this limit.
#[test]
fn once_per_tick_host_repeats_tick_during_migration() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.go_to(HOUR);
        let (redlock, work, _signal) = fleet.add_host();
        let job = redlock.once_per_tick("job", secs(HOUR));
        let tick = super::fleet::wall_time(HOUR);
        let process = work.process().clone();
        let run = job.run(async move |_| work.run(tick).await.unwrap());
        process
            .spawn(async { run.await.map(drop).unwrap() })
            .unwrap();
        fleet.assert_finished_by(HOUR + 1800, &[HOUR, HOUR]);
    });
}

#[test]
fn once_shares_marks_with_schedule() {
    on_each_topology(|fleet| {
        fleet.start(1);
        let (redlock, ..) = fleet.add_host();
        let job = |tick| redlock.once("job", tick, secs(HOUR));
        fleet.go_to(HOUR + 900);
        let is_done = fleet.sim.block_on(job("2027-01-04T01:00:00Z").is_done());
        assert!(is_done.unwrap(), "the schedule set no mark");
        let early_run = job("2027-01-04T02:00:00Z").run(async |_| ());
        assert_eq!(fleet.sim.block_on(early_run).unwrap(), Some(()));
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
        assert_eq!(fleet.history().missed, []);
    });
}

#[test]
fn shutdown_lets_run_finish_and_ends_waits() {
    on_each_topology(|fleet| {
        fleet.start(3);
        fleet.go_to(HOUR + 100);
        (0..3).for_each(|index| fleet.signal(index));
        fleet.wait(1);
        assert_eq!(fleet.history().exits, [Ok(()), Ok(())]);
        fleet.go_to(HOUR + 610);
        assert_eq!(fleet.history().exits.len(), 3);
        fleet.start(1);
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.history().starts.len(), 3);
    });
}

#[test]
fn missed_tick_renews_record() {
    on_seeds(1, |fleet| {
        fleet.release.configure = |schedule| schedule.start_within(secs(60)).retention(secs(600));
        fleet.start(1);
        fleet.go_to(HOUR + 900);
        fleet.stop(0);
        fleet.go_to(2 * HOUR + 300);
        fleet.start(1);
        fleet.wait(10);
        fleet.stop(0);
        fleet.go_to(3 * HOUR + 10);
        fleet.start(1);
        fleet.assert_finished_by(END, &[HOUR, 3 * HOUR]);
    });
}

#[test]
fn record_expires_after_its_retention() {
    on_seeds(1, |fleet| {
        fleet.start(1);
        fleet.go_to(HOUR + 900);
        fleet.stop(0);
        // The record lasts until seven days after the tick at 2:00.
        let caught_up = 7 * DAY + HOUR;
        fleet.go_to(caught_up + 2500);
        fleet.release.configure = |schedule| schedule.retention(secs(DAY));
        fleet.start(1);
        fleet.assert_finished_by(caught_up + 3400, &[HOUR, caught_up]);
        fleet.stop(0);
        fleet.go_to(caught_up + DAY + HOUR + 60);
        fleet.start(1);
        fleet.assert_finished_by(fleet.now() + 1800, &[HOUR, caught_up]);
    });
}
