//! Verifies that three hosts act once on an application's `retry` and `rerun`, on a real server for
//! each backend.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redlocks::{
    admin::LockState,
    recipes::{RetryOutcome, Schedule, ScheduleState, Tick},
};
use redlocks_tests::{backend::BackendKind, on_each_backend};
use tokio::task::JoinSet;

use crate::support::{daily_expression_just_due, redlock, wait_until};

on_each_backend!(
    #[ignore = "slow"]
    hosts_act_once_on_retry_and_rerun
);
async fn hosts_act_once_on_retry_and_rerun(kind: BackendKind) {
    let backend = kind.start();
    let expression = daily_expression_just_due();
    let schedule = || {
        let schedule = redlock(&backend.url()).schedule("job", &expression);
        // The limit keeps the retry delay short.
        let schedule = schedule
            .max_attempts(2)
            .start_within(Duration::from_secs(400));
        schedule.poll_interval(Duration::from_secs(1))
    };
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let mut hosts = JoinSet::new();
    for _ in 0..3 {
        let attempts = Arc::clone(&attempts);
        hosts.spawn(schedule().run(async move |tick: Tick| {
            let mut attempts = attempts.lock().unwrap();
            attempts.push(tick.attempt());
            match attempts.len() {
                1 | 2 | 4 => Err("failed"),
                _ => Ok(()),
            }
        }));
    }
    let (admin, other) = (schedule(), schedule());
    let attempts = || attempts.lock().unwrap().clone();

    wait_for(&admin, ScheduleState::Waiting).await;
    assert_eq!(admin.retry().await.unwrap(), RetryOutcome::BeforeAdoption);
    assert_eq!(admin.rerun().await.unwrap(), RetryOutcome::Due);
    wait_for(&admin, ScheduleState::Failed).await;
    assert_eq!(attempts(), [1, 2]);

    // The first of these calls retries the tick, and the later ones race with its success.
    let has_succeeded = async || admin.retry().await.unwrap() == RetryOutcome::Succeeded;
    wait_until("the retry succeeds", has_succeeded).await;
    assert_eq!(attempts(), [1, 2, 1]);

    // The mark shows the success before its host has released the lock, and the other hosts then
    // take the lock in turn. Either would make a rerun return `Running`.
    let observer = redlock(&backend.url());
    let is_idle = async || {
        let lock = observer.inspect("job").await.unwrap();
        *lock.state() == LockState::Free && lock.waiting() == 0
    };
    wait_until("the hosts are idle", is_idle).await;
    let (first, second) = tokio::join!(admin.rerun(), other.rerun());
    let outcomes = [first.unwrap(), second.unwrap()];
    assert!(outcomes.contains(&RetryOutcome::Due), "{outcomes:?}");
    wait_for(&admin, ScheduleState::Waiting).await;
    assert_eq!(attempts(), [1, 2, 1, 1, 2]);
    assert!(hosts.try_join_next().is_none(), "a host has exited");
}

async fn wait_for(schedule: &Schedule, state: ScheduleState) {
    let is_reached = async || schedule.status().await.unwrap().state() == state;
    wait_until(&format!("the state is {state:?}"), is_reached).await;
}
