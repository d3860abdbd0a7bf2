//! Schedules that compete for nodes that can't serve every request in time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use super::fleet::{HOUR, on_seeds, secs};

#[test]
fn many_ticks_start_when_more_are_due_than_nodes_can_serve() {
    on_seeds(1, |fleet| {
        fleet.go_to(HOUR - 50);
        let (redlock, work, _signal) = fleet.add_host();
        let starts = Arc::new(AtomicUsize::new(0));
        for index in 0..400 {
            let starts = Arc::clone(&starts);
            let job = async move |_| {
                starts.fetch_add(1, Ordering::Relaxed);
            };
            let schedule = redlock.schedule(format!("job-{index}"), "@hourly");
            let run = schedule.start_within(secs(20)).run(job);
            work.process().spawn(async { run.await.unwrap() }).unwrap();
        }
        fleet.go_to(HOUR - 10);
        // The nodes have time for 2,000 requests, and a tick takes about ten.
        fleet.cluster.service_time(Duration::from_millis(10));
        fleet.go_to(HOUR + 30);
        let starts = starts.load(Ordering::Relaxed);
        assert!((100..400).contains(&starts), "{starts} ticks started");
    });
}

#[test]
fn busy_tasks_do_not_starve_schedule() {
    on_seeds(1, |fleet| {
        fleet.go_to(HOUR - 10);
        fleet.cluster.service_time(Duration::from_millis(10));
        fleet.release.job_duration = secs(1);
        let (redlock, work, _signal) = fleet.add_host();
        let process = work.process().clone();
        for index in 0..100 {
            let lock = redlock.lock(format!("task-{index}"));
            let task = async move {
                loop {
                    drop(lock.run(async |_| ()).await);
                }
            };
            process.spawn(task).unwrap();
        }
        let job = async move |tick: redlock_core::Tick| work.run(tick.scheduled_at()).await;
        let run = fleet.schedule(&redlock).run(job);
        process.spawn(async { run.await.unwrap() }).unwrap();
        fleet.assert_finished_by(HOUR + 30, &[HOUR]);
    });
}
