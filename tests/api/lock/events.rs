//! Verifies which events observers receive, in what order and how often, against in-memory nodes.

use std::{
    mem,
    sync::{Arc, Mutex},
    task::{Context, Wake, Waker},
    time::Duration,
};

use futures::FutureExt;
use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Redlock, RedlockBuilder, Renewal, Retry,
    node::Resource,
    observe::{Event, EventKind, NodeFailed, NodeRecovered, Observer, Warning},
    settings::RestartPolicy,
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::event_log::EventLog;
use crate::support::{LEAD, MS, Nodes, SECOND, VALIDITY};

fn builder(nodes: &Nodes) -> RedlockBuilder {
    nodes.builder().ttl(SECOND).node_timeout(50 * MS)
}

fn observed_client(nodes: &Nodes, renewal: Renewal) -> (Redlock, Arc<EventLog>) {
    let log = Arc::<EventLog>::default();
    let observer: Arc<dyn Observer> = Arc::<EventLog>::clone(&log);
    (
        builder(nodes)
            .renewal(renewal)
            .observer(observer)
            .build()
            .unwrap(),
        log,
    )
}

fn resource() -> Resource {
    Resource::new("r").unwrap()
}

#[tokio::test(start_paused = true)]
async fn acquire_release_and_drop_emit_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(
        log.read(),
        ["attempted 1 granted", "acquired by 1 in 0ns for 988ms"]
    );
    assert_eq!(log.gauges(), (1, 0));
    sleep(100 * MS).await;
    guard.release().await;
    assert_eq!(
        log.read_all(),
        ["released after 100ms with 888ms left", "freed Released"]
    );
    assert_eq!(log.gauges(), (0, 0));

    drop(redlock.lock("r").try_acquire().await.unwrap().unwrap());
    let events = log.read();
    let dropped = "released after 0ns with 988ms left";
    assert_eq!(
        events,
        [
            "attempted 1 granted",
            "acquired by 1 in 0ns for 988ms",
            dropped
        ]
    );
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(log.read_all(), ["freed Released"]);
    sleep(5 * SECOND).await;
    assert_eq!(log.read_all(), [""; 0], "no events may follow the release");
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn waiting_for_another_client_emits_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    nodes.occupy(0..3, "r", 300 * MS).await;
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    let first_attempt = "attempted 1 contended for 300ms";
    assert_eq!(
        log.read(),
        [first_attempt, "gave up contended after 1 in 0ns"]
    );

    let start = Instant::now();
    let guard = redlock.lock("r").timeout(SECOND).await.unwrap();
    let elapsed = start.elapsed();
    assert!(elapsed >= 300 * MS, "{elapsed:?}");
    let events = log.read();
    let second_attempt = "attempted 2 contended for 300ms";
    assert_eq!(
        events[..3],
        [first_attempt, "waiting", second_attempt],
        "expected another attempt after subscribing"
    );
    let tail: Vec<_> = events[events.len() - 3..]
        .iter()
        .map(String::as_str)
        .collect();
    let [attempted, waited, acquired] = tail[..] else {
        panic!("{events:?}")
    };
    assert!(attempted.ends_with("granted"), "{events:?}");
    assert_eq!(waited, format!("waited {elapsed:?}"));
    assert!(acquired.contains(&format!(" in {elapsed:?}")), "{events:?}");
    assert_eq!(events.iter().filter(|line| *line == "waiting").count(), 1);
    assert_eq!(log.gauges(), (1, 0));
    drop(guard);
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn waiting_in_local_queue_emits_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    let guard = redlock.lock("r").await.unwrap();
    log.read();
    let lock = redlock.lock("r");
    let next = tokio::spawn(async move { lock.clone().timeout(SECOND).await });
    sleep(100 * MS).await;
    assert_eq!(log.read(), ["waiting"]);
    assert_eq!(log.gauges(), (1, 1));
    guard.release().await;
    let guard = next.await.unwrap().unwrap();
    let events = log.read();
    let released = "released after 100ms with 888ms left";
    let acquired = "acquired by 1 in 100ms for 988ms";
    assert_eq!(
        events,
        [released, "attempted 1 granted", "waited 100ms", acquired]
    );
    drop(guard);

    let guard = redlock.lock("r").await.unwrap();
    log.read();
    let error = redlock.lock("r").timeout(200 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    let events = log.read();
    assert_eq!(events[0], "waiting");
    assert!(events[1].starts_with("waited "), "{events:?}");
    assert!(
        events[2].starts_with("gave up contended after 0 in "),
        "{events:?}"
    );
    drop(guard);
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn cancelled_acquire_emits_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    // Cancel the call during an attempt.
    (0..3).for_each(|node| nodes.memory(node).hang());
    let lock = redlock.lock("r");
    assert!(
        tokio::time::timeout(10 * MS, lock.clone().into_future())
            .await
            .is_err()
    );
    assert_eq!(
        log.read(),
        ["attempted 1 cancelled", "gave up cancelled after 1 in 10ms"]
    );
    (0..3).for_each(|node| nodes.memory(node).resume());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    // Cancel one call while it waits for another client, and one while it's in the local queue.
    nodes.occupy(0..3, "r", 10 * SECOND).await;
    let guard = redlock.lock("s").await.unwrap();
    log.read();
    for name in ["r", "s"] {
        let lock = redlock.lock(name);
        assert!(
            tokio::time::timeout(10 * MS, lock.clone().timeout(SECOND).into_future())
                .await
                .is_err()
        );
        let events = log.read();
        let end: Vec<_> = events[events.len() - 2..]
            .iter()
            .map(String::as_str)
            .collect();
        assert_eq!(end[0], "waited 10ms", "{events:?}");
        assert!(end[1].starts_with("gave up cancelled"), "{events:?}");
        assert_eq!(log.gauges(), (1, 0));
    }
    // A future that is never polled emits no events.
    drop(redlock.lock("r").into_future());
    assert_eq!(log.read(), [""; 0]);
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn failed_node_is_reported_once_per_call() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    nodes.memory(1).crash();
    nodes.memory(2).crash();
    redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let events = log.read();
    let failed = ["failed b Unreachable", "failed c Unreachable"];
    let end = [
        "attempted 1 unavailable",
        "gave up unavailable after 1 in 0ns",
    ];
    assert_eq!(events, [failed, end].concat());
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_is_reported_at_node_timeout() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    nodes.memory(2).restart_policy(RestartPolicy::Trust);
    nodes.memory(2).hang();
    let guard = redlock.lock("r").await.unwrap();
    log.read();
    sleep(49 * MS).await;
    assert_eq!(log.read(), [""; 0]);
    sleep(2 * MS).await;
    assert_eq!(log.read(), ["failed c TimedOut"]);
    // The node is not reported a second time when its call fails later.
    nodes.memory(2).crash();
    sleep(10 * MS).await;
    assert_eq!(log.read(), [""; 0]);
    nodes.memory(2).restart();
    drop(guard);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(log.read().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn renewal_and_manual_extension_emit_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::default());
    let guard = redlock.lock("r").await.unwrap();
    log.read();
    guard.extend(SECOND).await.unwrap();
    assert_eq!(log.read(), ["extended by holder with 988ms left for 988ms"]);
    sleep(400 * MS).await;
    let events = log.read();
    assert_eq!(events.len(), 1, "{events:?}");
    assert!(
        events[0].starts_with("extended by renewal with 6"),
        "{events:?}"
    );
    nodes.memory(1).evict(&resource());
    sleep(400 * MS).await;
    let events = log.read();
    assert_eq!(events.len(), 2, "{events:?}");
    assert!(events[0].starts_with("extended by renewal"), "{events:?}");
    assert_eq!(events[1], "restored b");
    // Without a quorum, extensions fail but the lock stays valid until it expires.
    (0..2).for_each(|node| nodes.memory(node).crash());
    sleep(400 * MS).await;
    assert!(log.count("not extended by renewal") > 0);
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(log.count("not extended by holder"), 1);
    guard.lost().await;
    sleep(LOSS_REPORT_DELAY).await;
    assert_eq!(log.gauges(), (0, 0));
    assert_eq!(log.count("lost Expired"), 1);
    drop(guard);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!((log.count("lost"), log.count("released")), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_once() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::default());
    let guard = redlock.lock("r").await.unwrap();
    (0..2).for_each(|node| nodes.memory(node).evict(&resource()));
    guard.lost().await;
    sleep(LOSS_REPORT_DELAY).await;
    assert_eq!(log.count("lost QuorumLost"), 1);
    guard.check().unwrap_err();
    guard.release().await;
    assert_eq!((log.count("released"), log.gauges()), (0, (0, 0)));
    let lost: Vec<_> = log
        .read()
        .into_iter()
        .filter(|line| line.contains("lost"))
        .collect();
    assert_eq!(lost.len(), 1, "{lost:?}");

    // Drop a guard at the exact moment it expires.
    let lock = redlock.lock("s").renewal(Renewal::off());
    let guard = lock.clone().await.unwrap();
    log.read();
    tokio::time::advance(VALIDITY).await;
    drop(guard);
    assert_eq!(log.read(), ["lost Expired after 988ms"]);
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_for_leaked_guard() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    mem::forget(redlock.lock("r").await.unwrap());
    log.read();
    sleep(VALIDITY - LEAD - MS).await;
    assert_eq!(log.gauges(), (1, 0));
    sleep(LEAD + MS).await;
    assert_eq!(log.gauges(), (0, 0), "the lock should have expired");
    let renewed = redlock
        .lock("s")
        .renewal(Renewal::default())
        .max_hold(3 * SECOND);
    mem::forget(renewed.clone().await.unwrap());
    log.read();
    sleep(2 * SECOND).await;
    assert_eq!(log.gauges(), (1, 0));
    sleep(SECOND).await;
    assert_eq!(log.gauges(), (0, 0));
    assert_eq!(log.count("lost"), 1);
}

#[tokio::test(start_paused = true)]
async fn into_lease_and_adopt_emit_events() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    let guard = redlock.lock("r").await.unwrap();
    log.read();
    sleep(10 * MS).await;
    let lease = guard.into_lease();
    assert_eq!(log.read(), ["detached after 10ms"]);
    assert_eq!(log.gauges(), (0, 0));
    let guard = redlock.adopt(&lease).await.unwrap();
    assert_eq!(log.read(), ["adopted for 988ms"]);
    assert_eq!(log.gauges(), (1, 0));
    drop(guard);
    assert_eq!(log.read(), ["released after 0ns with 988ms left"]);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(log.count("freed"), 0, "nothing was waiting for the release");
    redlock.release(&lease).await;
    assert_eq!(log.gauges(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn reentrant_lock_is_reported_once() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::off());
    let owner = redlock.lock("r").reentrant();
    let first = owner.acquire().await.unwrap();
    let second = owner.try_acquire().await.unwrap().unwrap();
    let third = owner.acquire().await.unwrap();
    assert_eq!(log.count("acquired"), 1);
    assert_eq!(log.count("gave up"), 0);
    drop((first, second));
    assert_eq!(log.gauges(), (1, 0));
    drop(third);
    assert_eq!(log.gauges(), (0, 0));
    assert_eq!(log.count("gave up"), 0);
}

#[tokio::test(start_paused = true)]
async fn job_is_reported_when_it_is_created() {
    let (redlock, log) = observed_client(&Nodes::new(1), Renewal::off());
    let _jobs = [
        redlock.once("r", 1, SECOND),
        redlock.once_per_tick("r", SECOND),
    ];
    assert_eq!(log.read(), ["created job"; 2]);
    let _invalid = redlock.once("", 1, SECOND);
    assert_eq!(log.read(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn events_do_not_leak_tokens() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::default());
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    sleep(400 * MS).await;
    let token = String::from_utf8(guard.token().as_bytes().to_vec()).unwrap();
    let fingerprint = format!("{:?}", guard.token().fingerprint());
    guard.release().await;
    let debug_output = log.debug_output().join("\n");
    for kind in [
        "AttemptFinished",
        "Acquired",
        "Contended",
        "Extended",
        "Released",
        "ReleaseFinished",
    ] {
        assert!(debug_output.contains(kind), "{kind}: {debug_output}");
    }
    assert!(debug_output.contains(&fingerprint), "{debug_output}");
    assert!(!debug_output.contains(&token), "{debug_output}");
}

/// An observer that records each event and then panics.
#[derive(Debug, Default)]
struct PanickingObserver(EventLog);

macro_rules! impl_panicking_observer {
    ($($method:ident $event:ty),* $(,)?) => {
        #[deny(clippy::missing_trait_methods)]
        impl Observer for PanickingObserver {
            fn attached(&self) {
                panic!("injected observer panic");
            }

            $(fn $method(&self, event: &$event) {
                self.0.$method(event);
                panic!("injected observer panic");
            })*
        }
    };
}

impl_panicking_observer! {
    event Event<'_>,
    warning Warning,
    node_failed NodeFailed<'_>,
    node_recovered NodeRecovered<'_>,
}

/// Runs a scenario that triggers each kind of lock event.
async fn trigger_all_events(nodes: &Nodes, redlock: &Redlock) {
    nodes.memory(0).forbid_notifications();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    redlock.lock("r").timeout(20 * MS).await.unwrap_err();
    nodes.occupy(0..3, "t", 100 * MS).await;
    redlock
        .lock("t")
        .timeout(SECOND)
        .await
        .unwrap()
        .release()
        .await;
    nodes.memory(1).evict(&resource());
    sleep(400 * MS).await;
    let guard = redlock.adopt(&guard.into_lease()).await.unwrap();
    let panicking_thread = std::thread::spawn(move || {
        let _guard = guard;
        panic!("injected panic while holding the guard");
    });
    panicking_thread.join().unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let guard = redlock.lock("s").await.unwrap();
    for node in 0..2 {
        nodes.script(node, RequestKind::Extend, Fault::DropReply);
        nodes.memory(node).crash();
    }
    sleep(400 * MS).await;
    guard.lost().await;
    (0..2).for_each(|node| nodes.memory(node).restart());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

/// A waker and observer that records the order in which the two learn of a loss.
#[derive(Debug, Default)]
struct LossOrder(Mutex<Vec<&'static str>>);

impl Wake for LossOrder {
    fn wake(self: Arc<Self>) {
        self.0.lock().unwrap().push("holder");
    }
}

impl Observer for LossOrder {
    fn event(&self, event: &Event<'_>) {
        if let EventKind::Lost { .. } = event.kind {
            self.0.lock().unwrap().push("observer");
        }
    }
}

/// A slow observer or a blocked log must not keep the holder from stopping its work.
#[tokio::test(start_paused = true)]
async fn holder_learns_of_loss_before_observers() {
    let nodes = Nodes::new(1);
    let order = Arc::<LossOrder>::default();
    let redlock = builder(&nodes).observer(Arc::clone(&order)).build();
    let guard = redlock.unwrap().lock("r").await.unwrap();
    let waker = Waker::from(Arc::clone(&order));
    let mut lost = guard.lost().boxed();
    assert!(
        lost.poll_unpin(&mut Context::from_waker(&waker))
            .is_pending()
    );

    nodes.memory(0).evict(&resource());
    guard.extend(SECOND).await.unwrap_err();
    assert_eq!(*order.0.lock().unwrap(), ["holder"]);
    sleep(LOSS_REPORT_DELAY).await;
    assert_eq!(*order.0.lock().unwrap(), ["holder", "observer"]);
}

#[tokio::test(start_paused = true)]
async fn panicking_observer_affects_neither_locks_nor_other_observers() {
    let nodes = Nodes::new(3);
    let panicking = Arc::<PanickingObserver>::default();
    let log = Arc::<EventLog>::default();
    let second: Arc<dyn Observer> = Arc::<EventLog>::clone(&log);
    let with_observers = builder(&nodes)
        .observer(Arc::<PanickingObserver>::clone(&panicking))
        .observer(second);
    let redlock = with_observers.build().unwrap();
    trigger_all_events(&nodes, &redlock).await;
    let events = panicking.0.read_all();
    let received_by_second = log.read_all();
    assert_eq!(events, received_by_second);
    for kind in [
        "warned",
        "attempted",
        "waiting",
        "waited",
        "acquired",
        "gave up",
        "adopted",
        "extended",
        "not extended",
        "restored",
        "lost",
        "released",
        "detached",
        "freed",
        "failed",
    ] {
        assert!(
            events.iter().any(|line| line.starts_with(kind)),
            "{kind}: {events:?}"
        );
    }
    assert_eq!(log.gauges(), (0, 0));
    nodes.assert_clean(&redlock).await;

    // Observers must not cause extra release requests.
    let releases = |nodes: &Nodes| {
        (0..3)
            .map(|node| nodes.memory(node).calls().release)
            .sum::<u64>()
    };
    let unobserved = Nodes::new(3);
    trigger_all_events(&unobserved, &builder(&unobserved).build().unwrap()).await;
    assert_eq!(releases(&nodes), releases(&unobserved));
}

/// Runs a concurrent mix of calls that are cancelled, released, dropped or detached.
#[tokio::test(start_paused = true)]
async fn gauges_return_to_zero() {
    let nodes = Nodes::new(3);
    let (redlock, log) = observed_client(&nodes, Renewal::default());
    let tasks = (0..40_u32).map(|number| {
        let lock = redlock
            .lock(format!("r{}", number % 3))
            .retry(Retry::fixed(20 * MS));
        tokio::spawn(async move {
            sleep(Duration::from_millis(u64::from(number * 7 % 50))).await;
            let timeout = MS * (number * 37 % 400);
            let Ok(Ok(guard)) = tokio::time::timeout(timeout, lock.clone().into_future()).await
            else {
                return;
            };
            sleep(MS * (number * 13 % 60)).await;
            match number % 4 {
                0 => drop(guard),
                1 => drop(guard.release().await),
                2 => assert!(
                    guard
                        .release()
                        .now_or_never()
                        .is_none_or(|release| release.is_released())
                ),
                _ => mem::forget(guard.into_lease()),
            }
        })
    });
    let tasks: Vec<_> = tasks.collect();
    sleep(30 * MS).await;
    assert!(
        log.gauges().0 > 0 && log.gauges().1 > 0,
        "{:?}",
        log.gauges()
    );
    nodes.memory(2).hang();
    for task in tasks {
        task.await.unwrap();
    }
    nodes.memory(2).resume();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(log.gauges(), (0, 0));
    assert_eq!(log.count("waiting"), log.count("waited"));
    let ends = ["released", "detached", "lost"].map(|end| log.count(end));
    assert_eq!(log.count("acquired"), ends.iter().sum::<usize>());
    assert!(ends[0] > 0 && ends[1] > 0, "{ends:?}");
    assert!(log.count("gave up cancelled") > 0);
}

#[tokio::test(start_paused = true)]
async fn long_wait_is_reported_every_30_seconds_with_holder() {
    #[derive(Debug, Default)]
    struct LongWaits(Mutex<Vec<(Duration, Option<String>)>>);

    impl Observer for LongWaits {
        fn event(&self, event: &Event<'_>) {
            if let EventKind::LongWait {
                elapsed, holder, ..
            } = event.kind
            {
                let owner = holder.and_then(|holder| holder.name()).map(str::to_owned);
                self.0.lock().unwrap().push((elapsed, owner));
            }
        }
    }

    let nodes = Nodes::new(3);
    let seen = Arc::<LongWaits>::default();
    let guard = nodes
        .redlock()
        .lock("r")
        .owner("host-1")
        .ttl(70 * SECOND)
        .await
        .unwrap();
    let redlock = nodes
        .builder()
        .observer(Arc::<LongWaits>::clone(&seen))
        .build()
        .unwrap();
    let waiting = tokio::spawn(async move { redlock.lock("r").await });
    sleep(65 * SECOND).await;
    guard.release().await;
    waiting.await.unwrap().unwrap().release().await;
    let owner = || Some("host-1".to_owned());
    assert_eq!(
        *seen.0.lock().unwrap(),
        [(30 * SECOND, owner()), (60 * SECOND, owner())]
    );
}

#[tokio::test(start_paused = true)]
async fn long_wait_is_a_warning_once_for_locks_and_never_for_followers() {
    #[derive(Debug, Default)]
    struct WarningFlags(Mutex<Vec<bool>>);

    impl Observer for WarningFlags {
        fn event(&self, event: &Event<'_>) {
            if let EventKind::LongWait { is_warning, .. } = event.kind {
                self.0.lock().unwrap().push(is_warning);
            }
        }
    }

    let nodes = Nodes::new(1);
    let _guard = nodes.redlock().lock("r").ttl(600 * SECOND).await.unwrap();
    let flags = Arc::<WarningFlags>::default();
    let take_flags = || mem::take(&mut *flags.0.lock().unwrap());
    let redlock = nodes
        .builder()
        .observer(Arc::clone(&flags))
        .build()
        .unwrap();

    redlock.lock("r").timeout(65 * SECOND).await.unwrap_err();
    assert_eq!(take_flags(), [true, false]);

    let _follower = redlock.leader("r").spawn();
    sleep(65 * SECOND).await;
    assert_eq!(take_flags(), [false, false]);
}

/// Observers learn of a loss within this time of the holder.
const LOSS_REPORT_DELAY: Duration = Duration::from_millis(2);
