//! Hosts that make one attempt per call, as `redlock run --schedule` does. They are called 24 times
//! per tick, like a daily job in an hourly crontab line.

use futures::channel::oneshot;
use redlock_core::{RedlockBuilder, RunOutcome, Skip};
use redlock_testkit::MemoryNode;

use super::fleet::{END, Fault, Fleet, HOUR, on_each_topology, secs};

#[test]
fn crontab_installed_between_ticks_starts_with_next_one() {
    on_each_topology(|fleet| {
        call_until(fleet, END);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn first_firing_counts_and_data_loss_repeats_nothing() {
    on_each_topology(|fleet| {
        fleet.go_to(HOUR);
        call_until(fleet, 2 * HOUR + 1000);
        fleet.outage(MemoryNode::crash_with_data_loss, 3);
        call_until(fleet, END);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn later_calls_retry_failed_tick() {
    on_each_topology(|fleet| {
        fleet.go_to(HOUR);
        call_until(fleet, 2 * HOUR);
        fleet.history().fault = Some(Fault::Fail);
        call_until(fleet, 2 * HOUR + 440);
        fleet.history().fault = None;
        call_until(fleet, END);
        fleet.assert_every_tick_finishes();
    });
}

#[test]
fn job_that_keeps_failing_runs_five_times_per_tick() {
    on_each_topology(|fleet| {
        fleet.history().fault = Some(Fault::Fail);
        call_until(fleet, 2 * HOUR);
        assert_eq!(fleet.starts(HOUR).len(), 5);
    });
}

#[test]
fn single_call_waits_out_outage() {
    on_each_topology(|fleet| {
        fleet.go_to(HOUR);
        fleet.cluster.nodes().iter().for_each(MemoryNode::crash);
        call_until(fleet, HOUR + 100);
        fleet.cluster.heal();
        fleet.assert_finished_by(END, &[HOUR]);
    });
}

#[test]
fn call_with_short_timeout_still_retries() {
    on_each_topology(|fleet| {
        fleet.release.configure = |schedule| schedule.configure_lock(|lock| lock.timeout(secs(3)));
        fleet.history().next_fault = Some(Fault::Fail);
        for time in [HOUR, HOUR + 150] {
            fleet.go_to(time);
            drop(call(fleet));
        }
        fleet.assert_finished_by(END, &[HOUR]);
    });
}

#[test]
fn only_call_right_after_tick_waits_for_long_run() {
    on_each_topology(|fleet| {
        fleet.go_to(HOUR);
        drop(call(fleet));
        fleet.wait(10);
        let mut early = call(fleet);
        fleet.go_to(HOUR + 120);
        let mut late = call(fleet);
        fleet.wait(69);
        assert_eq!(late.try_recv(), Ok(None));
        fleet.wait(2);
        assert_eq!(late.try_recv(), Ok(Some(Skip::Busy)));
        fleet.assert_finished_by(HOUR + 610, &[HOUR]);
        assert_eq!(early.try_recv(), Ok(Some(Skip::Done)));
    });
}

#[test]
fn late_call_outwaits_lock_of_dead_host() {
    let builders: [fn(RedlockBuilder) -> _; 2] = [
        |builder| builder,
        |builder| builder.ttl(secs(30)).grace(secs(30)),
    ];
    for builder in builders {
        on_each_topology(|fleet| {
            fleet.release.builder = builder;
            fleet.go_to(HOUR);
            drop(call(fleet));
            fleet.go_to(HOUR + 122);
            fleet.kill(0);
            drop(call(fleet));
            fleet.assert_finished_by(END, &[HOUR]);
        });
    }
}

/// Calls the schedule on three new hosts every 150 seconds.
fn call_until(fleet: &mut Fleet, end: u64) {
    fleet.release.job_duration = secs(20);
    for time in (fleet.now().next_multiple_of(150)..end).step_by(150) {
        fleet.go_to(time);
        for _ in 0..3 {
            drop(call(fleet));
        }
    }
    fleet.go_to(end);
}

/// Calls the schedule on a new host. The receiver learns why, if the call makes no attempt.
fn call(fleet: &mut Fleet) -> oneshot::Receiver<Skip> {
    let (redlock, work, _) = fleet.add_host();
    let mut scheduler = fleet.schedule(&redlock).scheduler(secs(60)).unwrap();
    let process = work.process().clone();
    let (sender, receiver) = oneshot::channel();
    let call = async move {
        match scheduler.due_run().await.unwrap() {
            Ok((guard, run)) => {
                let result = work.run(run.tick::<()>(&guard).scheduled_at()).await;
                let outcome = RunOutcome::Returned(result);
                scheduler.finish(run, &guard, outcome).await.unwrap();
                guard.release().await;
            }
            Err(skipped) => {
                let _ = sender.send(skipped.reason);
            }
        }
    };
    process.spawn(call).unwrap();
    receiver
}
