//! Verifies a schedule's settings, startup and closure. `tests/simulation/schedules` covers fleets.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use redlock_testkit::{Fault, FaultyNode, MemoryNode};
use redlocks::{
    Error, Redlock,
    node::{Delivery, FailureKind, Ttl},
    recipes::Schedule,
    settings::RestartPolicy,
};
use redlocks_tests::timeouts::HOUR;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn fenced_schedule_runs_on_spawned_task() {
    let redlock = Nodes::new(3).redlock();
    let runs = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&runs);
    let task = tokio::spawn(async move {
        let schedule = redlock.schedule("job", "@hourly").fenced();
        let run = schedule.run_with_shutdown(sleep(3 * HOUR + SECOND), async |tick| {
            tick.check()?;
            sleep(SECOND).await;
            let time = tick.scheduled_at().duration_since(UNIX_EPOCH).unwrap();
            log.lock().unwrap().push((time, tick.fence()));
            Ok::<_, Box<dyn std::error::Error>>(())
        });
        run.await
    });
    task.await.unwrap().unwrap();
    let runs = runs.lock().unwrap();
    assert!(runs.len() >= 3, "{runs:?}");
    for pair in runs.windows(2) {
        assert_eq!(pair[0].0.as_secs() % 3600, 0);
        assert_eq!(pair[0].0 + HOUR, pair[1].0);
        assert!(pair[0].1 < pair[1].1);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_fail_before_any_request() {
    let node = MemoryNode::named("a");
    let redlock = Redlock::builder().node(node.clone()).build().unwrap();
    let daily = || redlock.schedule("job", "@daily");
    for (schedule, expected) in [
        (redlock.schedule("", "@daily"), "empty"),
        (redlock.schedule("job", "daily"), "five fields"),
        (redlock.schedule("job", "0 0 31 4 *"), "never fires"),
        (daily().time_zone("Berlin"), "IANA name"),
        (daily().max_attempts(0), "at least one attempt"),
        (daily().start_within(MS), "one second to start"),
        (daily().retention(Duration::ZERO), "at least one second"),
        (daily().retention(Duration::MAX), "retention period"),
        (daily().poll_interval(MS), "poll interval"),
        (daily().max_hold(Duration::ZERO), "maximum hold time"),
    ] {
        let error = startup_error(schedule.clone()).await;
        assert_eq!(
            schedule.next_tick().unwrap_err().to_string(),
            error.to_string()
        );
        let is_expected = matches!(error, Error::Config(_)) && error.to_string().contains(expected);
        assert!(is_expected, "{error}");
    }
    assert_eq!(node.calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn quarantine_that_cannot_keep_record_fails_at_startup() {
    let node = MemoryNode::named("a");
    node.restart_policy(RestartPolicy::Quarantine {
        max_ttl: Ttl::new(24 * HOUR).unwrap(),
    });
    let redlock = Redlock::builder().node(node).build().unwrap();
    let error = startup_error(redlock.schedule("job", "@hourly")).await;
    assert!(error.to_string().contains("retention period"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn wrong_password_is_only_returned_at_startup() {
    let node = Arc::new(FaultyNode::new(MemoryNode::named("a")));
    let redlock = Redlock::builder().node(Arc::clone(&node)).build().unwrap();
    let schedule = redlock.schedule("job", "@hourly");
    let reject = || {
        node.set_rule(|_, _| Fault::Fail {
            kind: FailureKind::Misconfigured,
            delivery: Delivery::Refused,
        });
    };
    reject();
    assert!(!startup_error(schedule.clone()).await.is_transient());

    node.set_rule(|_, _| Fault::None);
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let task = tokio::spawn(schedule.run(async move |_| sender.send(())));
    runs.recv().await.unwrap();
    sleep(SECOND).await;
    reject();
    sleep(2 * HOUR).await;
    assert!(!task.is_finished(), "the schedule gave up");
    assert!(runs.is_empty());
    node.set_rule(|_, _| Fault::None);
    timeout(2 * SECOND, runs.recv()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn signal_before_the_call_sends_no_requests() {
    let node = MemoryNode::named("a");
    let redlock = Redlock::builder().node(node.clone()).build().unwrap();
    let schedule = redlock.schedule("job", "* * * * * *");
    let run = schedule.run_with_shutdown(async {}, async |_| ());
    run.await.unwrap();
    assert_eq!(node.calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn signal_is_polled_while_job_runs() {
    let redlock = Nodes::new(1).redlock();
    let (has_started, must_stop) = (Notify::new(), Notify::new());
    let signal = async {
        has_started.notified().await;
        must_stop.notify_one();
    };
    let schedule = redlock
        .schedule("job", "@hourly")
        .poll_interval(Duration::MAX);
    let run = schedule.run_with_shutdown(signal, async |_| {
        has_started.notify_one();
        must_stop.notified().await;
    });
    let result = timeout(2 * HOUR, run).await;
    result.expect("the job was never told to stop").unwrap();
}

#[test]
fn next_tick_follows_clock_changes_without_a_runtime() {
    let node = MemoryNode::named("a");
    let redlock = Redlock::builder().node(node.clone()).build().unwrap();
    let schedule = redlock
        .schedule("job", "30 2 * * *")
        .time_zone("Europe/Berlin");
    let next = |time| {
        let tick = schedule.next_tick_after(humantime::parse_rfc3339(time).unwrap());
        humantime::format_rfc3339(tick.unwrap()).to_string()
    };
    assert_eq!(next("2027-03-27T01:30:00Z"), "2027-03-28T01:00:00Z");
    assert_eq!(next("2027-10-31T00:29:59.9Z"), "2027-10-31T00:30:00Z");
    assert_eq!(next("2027-10-31T00:30:00Z"), "2027-11-01T01:30:00Z");
    let before = SystemTime::now();
    assert!(schedule.next_tick().unwrap() > before);
    let millis_as_seconds = UNIX_EPOCH + Duration::from_secs(1_800_000_000_000);
    assert!(matches!(
        schedule.next_tick_after(millis_as_seconds),
        Err(Error::Config(_))
    ));
    assert_eq!(node.calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn tick_has_date_in_time_zone_of_schedule() {
    let redlock = Nodes::new(1).redlock();
    let schedule = redlock
        .schedule("job", "@monthly")
        .time_zone("Europe/Berlin");
    let schedule = schedule.poll_interval(Duration::MAX);
    let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
    let _task = tokio::spawn(schedule.run(async move |tick| sender.send(tick)));
    let tick = ticks.recv().await.unwrap();
    assert!(tick.date().ends_with("-01"), "{}", tick.date());
    assert!(!tick.to_string().contains("-01T"), "{tick}");
}

async fn startup_error(schedule: Schedule) -> Error {
    let result = timeout(HOUR, schedule.run(async |_| ())).await;
    result.expect("the schedule started").unwrap_err()
}
