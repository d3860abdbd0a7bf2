//! Tests automatic renewal and loss reporting against in-memory nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, LossReason, Redlock, ReleaseOutcome, Renewal,
    node::Resource,
    runtime::{Moment, NoRuntime, OsRandom, Random, RandomError, Runtime, TokioRuntime},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, advance, sleep};

use crate::support::{LEAD, MS, Nodes, SECOND, VALIDITY, paused_runtime};

fn resource() -> Resource {
    Resource::new("r").unwrap()
}

fn renewing_client(nodes: &Nodes) -> Redlock {
    nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn lock_is_renewed_while_its_guard_exists() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    for _ in 0..600 {
        sleep(100 * MS).await;
        assert!(guard.is_valid());
        assert!(guard.remaining() > VALIDITY / 2);
    }
    let renewals = nodes.memory(0).calls().extend;
    assert!(
        (180..=200).contains(&renewals),
        "{renewals} renewals in a minute, expected about three per second"
    );
    assert!(guard.release().await.is_released());
    nodes.assert_clean(&redlock).await;
    sleep(10 * SECOND).await;
    assert_eq!(
        nodes.memory(0).calls().extend,
        renewals,
        "renewed after its release"
    );
}

/// New locks are renewed whether they come due before, as or after the background task wakes from
/// its one-second sleep.
#[tokio::test(start_paused = true)]
async fn locks_acquired_while_renewal_task_sleeps_are_renewed() {
    let nodes = Nodes::new(1);
    let redlock = renewing_client(&nodes);
    let mut guards = vec![redlock.lock("long").ttl(3600 * SECOND).await.unwrap()];
    for tenths in (2..60).rev() {
        sleep(MS).await;
        let lock = || redlock.lock(format!("r{tenths}")).ttl(tenths * 100 * MS);
        lock().await.unwrap().release().await;
        guards.push(lock().await.unwrap());
    }
    sleep(20 * SECOND).await;
    guards.retain(|guard| !guard.is_valid());
    assert!(guards.is_empty(), "not renewed: {guards:?}");
}

#[test]
fn renewal_survives_runtime_shutdown_during_acquire() {
    let first = paused_runtime();
    let second = paused_runtime();
    let nodes = first.block_on(async { Nodes::new(1) });
    let redlock = nodes
        .builder()
        .ttl(3600 * SECOND)
        .node_timeout(60 * SECOND)
        .build()
        .unwrap();
    first.block_on(async {
        redlock
            .lock("starts the task")
            .await
            .unwrap()
            .release()
            .await;
        sleep(MS).await;
        let guard = redlock.lock("starts its timer").await.unwrap();
        sleep(MS).await;
        guard.release().await;
    });
    nodes.memory(0).hang();
    let mut attempt = redlock.lock("r").into_future();
    second.block_on(async { assert!(futures::poll!(&mut attempt).is_pending()) });
    drop(first);
    second.block_on(async {
        nodes.memory(0).resume();
        let guard = attempt.await.unwrap();
        sleep(7200 * SECOND).await;
        assert!(guard.is_valid(), "the lock was not renewed");
    });
}

#[tokio::test(start_paused = true)]
async fn lock_without_renewal_expires() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").renewal(Renewal::off()).await.unwrap();
    let start = Instant::now();
    assert_eq!(guard.lost().await, LossReason::Expired);
    assert!(start.elapsed() <= VALIDITY && start.elapsed() >= VALIDITY - LEAD);
    assert!(!guard.is_valid());
    assert_eq!(nodes.memory(0).calls().extend, 0);
}

#[tokio::test(start_paused = true)]
async fn renewal_tolerates_unresponsive_minority() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(2).hang();
    let kept = tokio::time::timeout(60 * SECOND, guard.lost()).await;
    assert!(kept.is_err(), "lost: {kept:?}");
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_before_expiry_when_all_nodes_are_unresponsive() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    let reported = tokio::spawn(async move { (loss.lost().await, Instant::now()) });
    sleep(2 * SECOND).await;
    let expiry = Instant::now() + guard.remaining();
    (0..3).for_each(|node| nodes.memory(node).hang());
    assert_eq!(guard.lost().await, LossReason::Expired);
    assert!(
        Instant::now() <= expiry,
        "{:?} late",
        Instant::now() - expiry
    );
    let (reason, reported_at) = reported.await.unwrap();
    assert_eq!(reason, Some(LossReason::Expired));
    assert!(reported_at <= expiry);
    assert!(matches!(guard.check(), Err(Error::Lost { .. })));
}

#[tokio::test(start_paused = true)]
async fn failed_renewal_is_retried_and_leaves_lock_unchanged() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    (0..3).for_each(|node| nodes.memory(node).hang());
    sleep(VALIDITY * 3 / 4).await;
    assert!(guard.is_valid());
    assert!(
        guard.remaining() <= VALIDITY / 4,
        "the failed renewal extended the lock"
    );
    (0..3).for_each(|node| nodes.memory(node).resume());
    sleep(SECOND).await;
    assert!(guard.is_valid(), "the renewal was not retried");
}

#[tokio::test(start_paused = true)]
async fn failed_renewal_is_retried_without_waiting_for_node_timeout() {
    let nodes = Nodes::new(1);
    let builder = nodes.builder().ttl(SECOND).node_timeout(400 * MS);
    let guard = builder.build().unwrap().lock("r").await.unwrap();
    nodes.memory(0).crash();
    sleep(900 * MS).await;
    nodes.memory(0).restart();
    sleep(SECOND).await;
    guard.check().unwrap();
}

/// The slow node would refuse the renewal, making it look as if a majority had lost the key.
#[tokio::test(start_paused = true)]
async fn renewal_does_not_overtake_slow_acquire_request() {
    let nodes = Nodes::new(3);
    nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(500 * MS));
    let guard = renewing_client(&nodes).lock("r").await.unwrap();
    nodes.memory(0).evict(&resource());
    sleep(2 * SECOND).await;
    guard.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn next_renewal_detects_quorum_loss() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    (0..2).for_each(|node| nodes.memory(node).evict(&resource()));
    let start = Instant::now();
    assert_eq!(loss.lost().await, Some(LossReason::QuorumLost));
    assert!(start.elapsed() <= SECOND / 3 + MS);
    assert!(!guard.is_valid());
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn renewal_restores_evicted_keys() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(guard.spare_nodes(), 1);
    for round in 0..12 {
        nodes.memory(round % 3).evict(&resource());
        // One renewal restores the key, and the next confirms it. Each timer can be a millisecond
        // late.
        sleep(2 * (SECOND / 3 + MS)).await;
        assert!(guard.is_valid(), "lost in round {round}");
        assert_eq!(nodes.tokens("r"), vec![Some(guard.token().clone()); 3]);
        assert_eq!(guard.spare_nodes(), 1);
    }
    guard.release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn key_restored_during_the_release_is_removed() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(2).evict(&resource());
    nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(500 * MS));
    sleep(SECOND / 2).await;
    assert!(guard.release().await.is_released());
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn max_hold_is_unlimited_by_default() {
    const HOUR: Duration = Duration::from_secs(3600);
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().ttl(HOUR).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    sleep(30 * HOUR).await;
    assert!(guard.is_valid());
    assert!(guard.release().await.is_released());
}

#[tokio::test(start_paused = true)]
async fn lock_is_lost_at_max_hold() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let start = Instant::now();
    let guard = redlock.lock("r").max_hold(5 * SECOND).await.unwrap();
    assert_eq!(guard.lost().await, LossReason::MaxHoldExceeded);
    assert!(start.elapsed() <= 5 * SECOND && start.elapsed() > 5 * SECOND - LEAD);
    nodes.assert_clean(&redlock).await;

    // The maximum hold time also applies to a leaked guard.
    std::mem::forget(redlock.lock("r").max_hold(5 * SECOND).await.unwrap());
    sleep(4 * SECOND).await;
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    sleep(SECOND).await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
}

/// Further renewals would only make other clients wait longer if the holder crashed.
#[tokio::test(start_paused = true)]
async fn renewal_stops_once_validity_reaches_max_hold() {
    let nodes = Nodes::new(1);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").max_hold(1200 * MS).await.unwrap();
    assert_eq!(guard.lost().await, LossReason::MaxHoldExceeded);
    assert_eq!(nodes.memory(0).calls().extend, 1);
}

#[tokio::test(start_paused = true)]
async fn keys_outlive_lost_guard_by_grace_period() {
    let nodes = Nodes::new(3);
    let builder = nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .grace(2 * SECOND);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(guard.remaining(), VALIDITY);
    assert!(nodes.memory(0).keys()[0].remaining >= 3 * SECOND);
    sleep(5 * SECOND).await;
    assert!(nodes.memory(0).keys()[0].remaining > 2 * SECOND + SECOND / 2);
    (0..3).for_each(|node| nodes.memory(node).hang());
    guard.lost().await;
    let lost_at = Instant::now();
    drop(guard);
    // The next acquire can't succeed until the grace period has elapsed.
    (0..3).for_each(|node| nodes.memory(node).resume());
    let next = redlock.lock("r").timeout(10 * SECOND).await.unwrap();
    assert!(
        lost_at.elapsed() >= 2 * SECOND,
        "reacquired after only {:?}",
        lost_at.elapsed()
    );
    drop(next);
}

#[tokio::test(start_paused = true)]
async fn release_is_deferred_until_min_hold() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let lock = redlock.lock("r").min_hold(800 * MS);
    let start = Instant::now();
    let guard = lock.clone().await.unwrap();
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Deferred);
    assert_eq!(
        release.to_string(),
        r#""r" remains held until its minimum hold time elapses"#
    );
    assert_eq!(start.elapsed(), Duration::ZERO, "the release must not wait");
    sleep(799 * MS).await;
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 0);
    assert_eq!(start.elapsed(), 800 * MS);

    // Dropping the guard also defers the release, whereas a job that outlasts the minimum hold time
    // releases immediately.
    drop(lock.clone().await.unwrap());
    sleep(799 * MS).await;
    assert_eq!(nodes.count_keys(), 3);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let guard = lock.clone().await.unwrap();
    sleep(800 * MS).await;
    assert!(guard.release().await.is_released());
}

#[tokio::test(start_paused = true)]
async fn detached_lock_is_neither_released_nor_reported_as_lost() {
    let nodes = Nodes::new(3);
    let first = renewing_client(&nodes);
    let second = renewing_client(&nodes);
    let guard = first.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    let lease = guard.into_lease();
    assert_eq!(loss.lost().await, None);
    let adopted = second.adopt(&lease).await.unwrap();
    drop(first);
    sleep(30 * SECOND).await;
    assert!(adopted.is_valid(), "the adopted lock was not renewed");
    assert_eq!(loss.reason(), None);
    assert!(adopted.release().await.is_released());
    nodes.assert_clean(&second).await;
}

#[tokio::test(start_paused = true)]
async fn loss_signal_outlives_its_guard_and_ignores_a_release() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    let waiting = tokio::spawn({
        let loss = loss.clone();
        async move { loss.lost().await }
    });
    tokio::task::yield_now().await;
    drop(guard);
    assert_eq!(waiting.await.unwrap(), None);
    assert_eq!(loss.lost().await, None);
    assert_eq!(loss.reason(), None);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn run_renews_lock_and_cancels_closure_on_loss() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let done = redlock
        .lock("r")
        .run(async |_| sleep(20 * SECOND).await)
        .await;
    done.unwrap();
    let start = Instant::now();
    let nodes_ref = &nodes;
    let lock = redlock.lock("r");
    let lost = lock.run(async |_| {
        sleep(5 * SECOND).await;
        (0..3).for_each(|node| nodes_ref.memory(node).evict(&resource()));
        sleep(20 * SECOND).await;
    });
    let lost = lost.await.unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::QuorumLost,
                ..
            }
        ),
        "{lost}"
    );
    assert!(start.elapsed() < 6 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn manual_extensions_and_renewals_do_not_conflict() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let guard = redlock.lock("r").await.unwrap();
    for _ in 0..50 {
        guard.extend(2 * SECOND).await.unwrap();
        sleep(37 * MS).await;
        assert!(guard.is_valid());
    }
    // An extension that is no longer polled does not stop renewal.
    (0..3).for_each(|node| nodes.script(node, RequestKind::Extend, Fault::DelayReply(40 * MS)));
    {
        let mut unpolled = std::pin::pin!(guard.extend(2 * SECOND));
        assert!((&mut unpolled).now_or_never().is_none());
        sleep(10 * SECOND).await;
    }
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_task_renews_all_locks() {
    let nodes = Nodes::new(3);
    let redlock = renewing_client(&nodes);
    let before = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    let mut guards = Vec::new();
    for number in 0..500 {
        guards.push(redlock.lock(format!("r{number}")).await.unwrap());
    }
    sleep(20 * SECOND).await;
    assert!(guards.iter().all(redlocks::Guard::is_valid));
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks()
        - before;
    assert!(
        tasks <= 2,
        "{tasks} tasks, expected at most one each for renewal and cleanup"
    );
    drop(guards);
    nodes.assert_clean(&redlock).await;
    drop(redlock);
    sleep(5 * SECOND).await;
    let after = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    assert_eq!(after, before, "a background task outlived its client");
}

#[test]
fn conflicting_settings_error_includes_both_values() {
    let builder = || Nodes::new(3).builder().ttl(SECOND).node_timeout(50 * MS);
    let error_message = |result: Result<Redlock, Error>| result.unwrap_err().to_string();
    assert_eq!(
        error_message(builder().renewal(Renewal::every(940 * MS)).build()),
        "the renewal interval (940ms) plus the node timeout (50ms) must be less than the lock's \
         validity (988ms): renew more often or increase the TTL"
    );
    assert_eq!(
        error_message(builder().renewal(Renewal::every(Duration::ZERO)).build()),
        "the renewal interval cannot be zero: increase it or disable renewal"
    );
    assert_eq!(
        error_message(builder().max_hold(999 * MS).build()),
        "the maximum hold time (999ms) must be at least the TTL (1s)"
    );
    let error_message = error_message(builder().grace(Duration::MAX).build());
    assert!(
        error_message.starts_with("the TTL (1s) plus the grace period "),
        "{error_message}"
    );
    assert!(
        error_message.contains(" must not exceed "),
        "{error_message}"
    );
}

#[tokio::test(start_paused = true)]
async fn min_hold_above_ttl_is_rejected_before_any_request() {
    let nodes = Nodes::new(3);
    let lock = renewing_client(&nodes).lock("r").min_hold(1001 * MS);
    let error = lock.clone().await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "the minimum hold time (1.001s) must not exceed the TTL (1s)"
    );
    assert_eq!(nodes.memory(0).calls().acquire, 0);
}

/// A runtime whose clock advances during a system suspend, while its timers do not.
#[derive(Debug, Default)]
struct SuspendableRuntime {
    timers: TokioRuntime,
    suspended_ms: AtomicU64,
}

impl SuspendableRuntime {
    fn suspend(&self, duration: Duration) {
        let suspended_ms = u64::try_from(duration.as_millis()).unwrap();
        self.suspended_ms.fetch_add(suspended_ms, Ordering::SeqCst);
    }

    fn suspended(&self) -> Duration {
        Duration::from_millis(self.suspended_ms.load(Ordering::SeqCst))
    }
}

impl Runtime for SuspendableRuntime {
    fn now(&self) -> Moment {
        self.timers.now().saturating_add(self.suspended())
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.timers
            .sleep_until(deadline.saturating_sub(self.suspended()))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.timers.spawn(task)
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_during_system_suspend_is_reported_soon_after_resume() {
    let nodes = Nodes::new(3);
    let machine = Arc::new(SuspendableRuntime::default());
    let runtime: Arc<dyn Runtime> = Arc::<SuspendableRuntime>::clone(&machine);
    let builder = nodes.builder().ttl(60 * SECOND).runtime(runtime);
    let redlock = builder.renewal(Renewal::off()).build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    let loss = guard.loss_signal();
    let reported = tokio::spawn(async move { (loss.lost().await, Instant::now()) });
    advance(5 * SECOND).await;
    machine.suspend(3600 * SECOND);
    assert!(!guard.is_valid());
    assert_eq!(guard.remaining(), Duration::ZERO);
    let resumed = Instant::now();
    let (reason, reported_at) = reported.await.unwrap();
    assert_eq!(reason, Some(LossReason::Expired));
    // A timer set before the suspend would have slept for another 50 seconds.
    assert!(
        reported_at - resumed <= SECOND,
        "{:?} after the machine woke up",
        reported_at - resumed
    );
}

/// A lease is trusted for at most its TTL, because two runtimes in the same process can have
/// different clocks.
#[tokio::test(start_paused = true)]
async fn lease_from_another_clock_is_valid_for_at_most_its_ttl() {
    let nodes = Nodes::new(3);
    let machine = Arc::new(SuspendableRuntime::default());
    machine.suspend(3600 * SECOND);
    let builder = nodes.builder().ttl(SECOND).runtime(machine);
    let ahead = builder.renewal(Renewal::off()).build().unwrap();
    let lease = ahead.lock("r").await.unwrap().into_lease();
    sleep(500 * MS).await;
    let first = nodes.redlock();
    let extended = first.extend(&lease, 500 * MS).await.unwrap();
    assert_eq!(
        extended.valid_until(),
        lease.valid_until(),
        "a shorter extension must not change the expiry"
    );
    let adopted = first.adopt(&lease).await.unwrap();
    assert_eq!(adopted.remaining(), VALIDITY);
    assert_eq!(adopted.lease().validity(), VALIDITY);
}

/// A random source that can be made to panic.
#[derive(Debug, Default)]
struct PanickingRandom(AtomicBool);

impl Random for PanickingRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
        assert!(!self.0.load(Ordering::SeqCst), "injected RNG panic");
        OsRandom.fill(bytes)
    }
}

#[tokio::test(start_paused = true)]
async fn locks_survive_panic_during_renewal() {
    let nodes = Nodes::new(3);
    let random_source = Arc::new(PanickingRandom::default());
    let random: Arc<dyn Random> = Arc::<PanickingRandom>::clone(&random_source);
    let builder = nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .random(random);
    let redlock = builder.build().unwrap();
    let one = redlock.lock("1");
    let two = redlock.lock("2");
    let guards = [one.clone().await.unwrap(), two.clone().await.unwrap()];
    random_source.0.store(true, Ordering::SeqCst);
    sleep(SECOND / 2).await;
    random_source.0.store(false, Ordering::SeqCst);
    let renewals = nodes.memory(0).calls().extend;
    assert!(
        (2..50).contains(&renewals),
        "{renewals} renewals in half a second"
    );
    sleep(10 * SECOND).await;
    assert!(
        guards.iter().all(redlocks::Guard::is_valid),
        "renewal stopped after the panic"
    );
}

/// No other client gets the lock until its validity ends. The loss is reported slightly early, but
/// synchronous code may rely on the full validity period.
#[tokio::test(start_paused = true)]
async fn mutual_exclusion_holds_for_full_validity() {
    let nodes = Nodes::new(3);
    let [holder, other] = [(); 2].map(|()| nodes.builder().build().unwrap());
    for lock in [
        holder.lock("r").max_hold(10 * SECOND),
        holder.lock("r").renewal(Renewal::off()),
    ] {
        let guard = lock.await.unwrap();
        sleep(8 * SECOND).await;
        let valid_until = Instant::now() + guard.remaining();
        guard.lost().await;
        assert!(Instant::now() < valid_until);
        let _next = other.lock("r").await.unwrap();
        assert!((valid_until..valid_until + 10 * MS).contains(&Instant::now()));
    }
}

#[tokio::test(start_paused = true)]
async fn adopted_lock_survives_rolling_restart() {
    let nodes = Nodes::new(3);
    let client = || nodes.builder().ttl(SECOND).build().unwrap();
    let lease = client().lock("r").await.unwrap().into_lease();
    let guard = client().adopt(&lease).await.unwrap();
    for node in 0..3 {
        nodes.memory(node).crash_with_data_loss();
        nodes.memory(node).restart();
        sleep(2 * SECOND).await;
        guard.check().unwrap();
    }
}
