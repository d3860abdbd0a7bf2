//! Hosts that make one attempt per call, as `redlock run --schedule` does. They are called 24 times
//! per tick, like a daily job in an hourly crontab line.

use redlock_core::RunOutcome;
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

/// Calls the schedule on three new hosts every 150 seconds.
fn call_until(fleet: &mut Fleet, end: u64) {
    fleet.release.job_duration = secs(20);
    for time in (fleet.now().next_multiple_of(150)..end).step_by(150) {
        fleet.go_to(time);
        for _ in 0..3 {
            let (redlock, work, _) = fleet.add_host();
            let mut scheduler = fleet.schedule(&redlock).scheduler(secs(60)).unwrap();
            let process = work.process().clone();
            let call = async move {
                if let Ok((guard, run)) = scheduler.due_run().await.unwrap() {
                    let result = work.run(run.tick::<()>(&guard).scheduled_at()).await;
                    let outcome = RunOutcome::Returned(result);
                    scheduler.finish(run, &guard, outcome).await.unwrap();
                    guard.release().await;
                }
            };
            process.spawn(call).unwrap();
        }
    }
    fleet.go_to(end);
}
