//! An application that reads a schedule's status and gives its tick fresh attempts, from a process
//! that doesn't run the schedule.

use futures::future::join;
use redlock_core::{Error, ResetScope, Resource, RetryOutcome, Schedule, ScheduleState};
use redlock_testkit::{MemoryNode, SimLink};

use super::{
    fleet::{END, Fault, Fleet, HOUR, on_each_topology, secs, wall_time},
    keys::cut_runner_off_after_mark,
};

#[test]
fn status_follows_tick_that_fails_and_then_succeeds() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.max_attempts(2);
        let admin = admin(fleet);
        assert_eq!(state(fleet, &admin), ScheduleState::NoRecord);
        fleet.start(1);
        fleet.set_skew(1, 0);
        fleet.wait(5);
        assert_eq!(state(fleet, &admin), ScheduleState::Waiting);

        fleet.history().next_fault = Some(Fault::Fail);
        fleet.go_to(HOUR + 5);
        let ScheduleState::Retrying { at, .. } = state(fleet, &admin) else {
            panic!("no retry is expected");
        };
        assert!((wall_time(HOUR + 14)..wall_time(HOUR + 15)).contains(&at));
        fleet.go_to(HOUR + 100);
        assert_eq!(state(fleet, &admin), ScheduleState::Running);

        fleet.go_to(HOUR + 700);
        fleet.stop(1);
        let status = fleet.sim.block_on(admin.status()).unwrap();
        assert_eq!(status.state(), ScheduleState::Waiting);
        let (success, attempt) = status.last_success().zip(status.latest_attempt()).unwrap();
        assert_eq!([success.tick(), status.latest_tick()], [wall_time(HOUR); 2]);
        assert_eq!((attempt.tick(), attempt.number()), (wall_time(HOUR), 2));
        assert!(success.finished_at() >= attempt.started_at() + secs(600));
        assert_eq!(status.next_tick(), wall_time(2 * HOUR));

        fleet.go_to(2 * HOUR + 400);
        assert_eq!(state(fleet, &admin), ScheduleState::Due);
        let impatient = admin.start_within(secs(300));
        assert_eq!(state(fleet, &impatient), ScheduleState::Missed);
    });
}

#[test]
fn status_fails_without_quorum() {
    on_each_topology(|fleet| {
        let admin = admin(fleet);
        fleet.cluster.nodes().iter().for_each(MemoryNode::crash);
        let error = fleet.sim.block_on(admin.status()).unwrap_err();
        let is_read = error.to_string().starts_with(r#"could not read "job""#);
        assert!(is_read && error.is_transient(), "{error}");
    });
}

#[test]
fn status_only_reads() {
    on_each_topology(|fleet| {
        let admin = exhaust_tick(fleet);
        (0..3).for_each(|_| fleet.stop(0));
        let node = &fleet.cluster.nodes()[0];
        node.reset_calls();
        assert_eq!(state(fleet, &admin), ScheduleState::Failed);
        assert_eq!(node.calls().total(), node.calls().inspect);
    });
}

#[test]
fn status_is_failed_if_next_attempt_would_be_too_late() {
    on_each_topology(|fleet| {
        fleet.start(1);
        fleet.wait(10);
        fleet.stop(0);
        fleet.go_to(2 * HOUR - 12);
        fleet.history().fault = Some(Fault::Fail);
        fleet.start(1);
        fleet.wait(2);
        let admin = admin(fleet);
        assert_eq!(state(fleet, &admin), ScheduleState::Failed);
    });
}

#[test]
fn status_is_not_running_while_something_else_holds_lock() {
    on_each_topology(|fleet| {
        let admin = exhaust_tick(fleet);
        let (redlock, ..) = fleet.add_host();
        let _guard = fleet.sim.block_on(redlock.lock("job").acquire()).unwrap();
        assert_eq!(state(fleet, &admin), ScheduleState::Failed);
        assert_eq!(retry(fleet, &admin), RetryOutcome::Running);
    });
}

#[test]
fn retry_of_exhausted_tick_runs_once_within_a_minute() {
    on_each_topology(|fleet| {
        let admin = exhaust_tick(fleet);
        assert_eq!(retry(fleet, &admin), RetryOutcome::Due);
        let status = fleet.sim.block_on(admin.status()).unwrap();
        assert_eq!(
            (status.state(), status.latest_attempt()),
            (ScheduleState::Due, None)
        );
        fleet.wait(65);
        assert_eq!(fleet.history().attempts, [1, 2, 1]);
        assert_eq!(retry(fleet, &admin), RetryOutcome::Running);
        fleet.wait(600);
        assert_eq!(retry(fleet, &admin), RetryOutcome::Succeeded);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn retry_racing_with_success_runs_nothing() {
    on_each_topology(|fleet| {
        fleet.release.job_duration = secs(1);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.start(3);
        let admin = admin(fleet);
        // The second attempt starts and succeeds during these calls.
        fleet.go_to(HOUR + 10 + fleet.random(10));
        while retry(fleet, &admin) != RetryOutcome::Succeeded {
            assert!(fleet.now() < HOUR + 200, "the tick never succeeded");
            fleet.sim.advance(secs(1) / 7);
        }
        fleet.assert_every_tick_finishes();
        assert_eq!(fleet.starts(HOUR).len(), 2);
    });
}

#[test]
fn retry_sees_success_that_only_has_a_mark() {
    on_each_topology(|fleet| {
        cut_runner_off_after_mark(fleet);
        let admin = admin(fleet);
        assert_eq!(state(fleet, &admin), ScheduleState::Waiting);
        assert_eq!(retry(fleet, &admin), RetryOutcome::Succeeded);
    });
}

#[test]
fn retry_is_refused_once_it_is_too_late() {
    on_each_topology(|fleet| {
        let admin = exhaust_tick(fleet).start_within(secs(60));
        assert_eq!(retry(fleet, &admin), RetryOutcome::TooLate);
        assert_eq!(rerun(fleet, &admin), RetryOutcome::TooLate);
        fleet.assert_finished_by(END, &[2 * HOUR, 3 * HOUR]);
    });
}

#[test]
fn rerun_that_gets_lock_too_late_keeps_success() {
    on_each_topology(|fleet| {
        let admin = finish_tick(fleet).start_within(secs(1000));
        let (redlock, ..) = fleet.add_host();
        fleet.go_to(HOUR + 998);
        let guard = fleet.sim.block_on(redlock.lock("job").acquire()).unwrap();
        let release = async {
            fleet.sim.sleep(secs(3)).await;
            guard.release().await
        };
        let (outcome, _) = fleet.sim.block_on(join(admin.rerun(), release));
        assert_eq!(outcome.unwrap(), RetryOutcome::TooLate);
        assert_eq!(state(fleet, &admin), ScheduleState::Waiting);
    });
}

#[test]
fn only_rerun_starts_tick_from_before_adoption() {
    for hosts_first in [3, 0] {
        on_each_topology(|fleet| {
            fleet.start(hosts_first);
            fleet.wait(10);
            let admin = admin(fleet);
            assert_eq!(retry(fleet, &admin), RetryOutcome::BeforeAdoption);
            fleet.wait(100);
            assert_eq!(fleet.history().starts, []);
            assert_eq!(rerun(fleet, &admin), RetryOutcome::Due);
            fleet.start(3 - hosts_first);
            fleet.assert_finished_by(END, &[0, HOUR, 2 * HOUR, 3 * HOUR]);
        });
    }
}

#[test]
fn rerun_that_fails_is_retried() {
    on_each_topology(|fleet| {
        let admin = finish_tick(fleet);
        fleet.history().next_fault = Some(Fault::Fail);
        fleet.history().last_successes.clear();
        assert_eq!(rerun(fleet, &admin), RetryOutcome::Due);
        fleet.assert_finished_by(2 * HOUR - 10, &[HOUR, HOUR]);
        assert_eq!(fleet.history().attempts, [1, 1, 2]);
        let reported = &fleet.history().last_successes;
        assert!(
            !reported.contains(&None),
            "an alert would fire: {reported:?}"
        );
    });
}

#[test]
fn runner_that_reconnects_does_not_undo_rerun() {
    on_each_topology(|fleet| {
        cut_runner_off_after_mark(fleet);
        let admin = admin(fleet);
        assert_eq!(rerun(fleet, &admin), RetryOutcome::Due);
        fleet.hosts[0].links.iter().for_each(SimLink::heal);
        fleet.assert_finished_by(2 * HOUR - 10, &[HOUR, HOUR]);
    });
}

#[test]
fn simultaneous_reruns_cause_one_run() {
    // The second process is so distant that the job can finish before it gets the lock.
    for latency in [0, 700] {
        on_each_topology(|fleet| {
            fleet.release.configure =
                |schedule| schedule.poll_interval(secs(1)).start_within(secs(60));
            fleet.release.job_duration = secs(0);
            fleet.go_to(HOUR - 10);
            fleet.start(3);
            fleet.go_to(HOUR + 20);
            let first = admin(fleet);
            let second = admin(fleet);
            let delay = |link: &SimLink| link.extra_latency(secs(latency) / 1000);
            fleet.hosts.last().unwrap().links.iter().for_each(delay);
            let (first, second) = fleet.sim.block_on(join(first.rerun(), second.rerun()));
            assert!([first.unwrap(), second.unwrap()].contains(&RetryOutcome::Due));
            fleet.assert_finished_by(HOUR + 100, &[HOUR, HOUR]);
        });
    }
}

#[test]
fn rerun_of_success_needs_every_node() {
    on_each_topology(|fleet| {
        let admin = finish_tick(fleet);
        let [_, _, third] = fleet.cluster.nodes() else {
            return;
        };
        third.crash();
        let error = fleet.sim.block_on(admin.rerun()).unwrap_err();
        assert!(matches!(error, Error::MarkNotCleared { .. }) && error.is_transient());
        assert_eq!(state(fleet, &admin), ScheduleState::Waiting);
        fleet.assert_every_tick_finishes();
    });
}

/// This is what `redlock reset --attempts` and `--last-run` do.
#[test]
fn running_hosts_notice_reset_without_expression() {
    on_each_topology(|fleet| {
        drop(exhaust_tick(fleet));
        let (redlock, ..) = fleet.add_host();
        let stored = redlock
            .stored_schedule(&Resource::new("job").unwrap())
            .unwrap();
        for (scope, starts) in [(ResetScope::Unfinished, 3), (ResetScope::Any, 4)] {
            let record = fleet.sim.block_on(stored.record()).unwrap().unwrap();
            let reset = fleet.sim.block_on(stored.reset_recorded(record, scope));
            assert_eq!(reset.unwrap(), Some((wall_time(HOUR), RetryOutcome::Due)));
            fleet.wait(65);
            assert_eq!(fleet.starts(HOUR).len(), starts);
            fleet.wait(700);
        }
        fleet.assert_finished_by(2 * HOUR - 10, &[HOUR, HOUR]);
    });
}

/// Leaves three hosts running that have failed both attempts at the 1:00 tick.
fn exhaust_tick(fleet: &mut Fleet) -> Schedule {
    fleet.release.configure = |schedule| schedule.max_attempts(2);
    fleet.history().fault = Some(Fault::Fail);
    let admin = finish_tick(fleet);
    fleet.history().fault = None;
    admin
}

/// Leaves three hosts running that are done with the 1:00 tick.
fn finish_tick(fleet: &mut Fleet) -> Schedule {
    fleet.start(3);
    fleet.go_to(HOUR + 700 + fleet.random(60));
    admin(fleet)
}

/// Returns the schedule in a new process with an accurate clock.
fn admin(fleet: &mut Fleet) -> Schedule {
    let (redlock, ..) = fleet.add_host();
    fleet.set_skew(fleet.hosts.len() - 1, 0);
    fleet.schedule(&redlock)
}

fn state(fleet: &Fleet, schedule: &Schedule) -> ScheduleState {
    fleet.sim.block_on(schedule.status()).unwrap().state()
}

fn retry(fleet: &Fleet, schedule: &Schedule) -> RetryOutcome {
    fleet.sim.block_on(schedule.retry()).unwrap()
}

fn rerun(fleet: &Fleet, schedule: &Schedule) -> RetryOutcome {
    fleet.sim.block_on(schedule.rerun()).unwrap()
}
