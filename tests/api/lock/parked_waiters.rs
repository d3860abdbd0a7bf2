//! Verifies, against in-memory nodes, what happens to a multi-resource waiter that is parked behind
//! older waiters of the same client.
//!
//! Unless noted, the retry delay is an hour, so that no timer can hide a missed wakeup.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all};
use redlock_testkit::Fault;
use redlocks::{Error, Guard, Lock, Redlock, Retry, node::Resource};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::event_log::EventLog;
use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn parked_waiter_takes_no_ticket_and_does_not_subscribe() {
    let setup = Setup::with_oldest().await;
    let _waiter = setup.park("parked").await;
    assert_eq!(setup.redlock.inspect("x0").await.unwrap().waiting(), 1);
    assert_eq!(setup.log.count("waiting"), OLDEST + 1);
}

#[tokio::test(start_paused = true)]
async fn parked_waiter_is_woken_without_its_timer() {
    let mut setup = Setup::with_oldest().await;
    let waiter = setup.park("parked").await;
    setup.holder = None;
    let oldest = join_all(setup.oldest.drain(..).map(|older| older.map(drop)));
    let (_, guard) = tokio::join!(oldest, timeout(100 * MS, waiter));
    let _guard = guard.expect("the waiter wasn't woken").unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn parked_waiter_joins_queue_when_older_waiter_is_cancelled() {
    let mut setup = Setup::with_oldest().await;
    let _waiter = setup.park("parked").await;
    cancel(setup.oldest.remove(3)).await;
    assert!(setup.is_subscribed("parked"));
    assert_eq!(setup.redlock.inspect("x0").await.unwrap().waiting(), 2);
}

#[tokio::test(start_paused = true)]
async fn parked_waiter_falls_back_on_its_retry_policy() {
    let setup = Setup::with_oldest().await;
    let lock = setup.behind_older_waiters().await;
    let blocker = setup.hold(["a"]).await;
    let waiter = start_waiting(lock.retry(Retry::fixed(400 * MS))).await;
    blocker.release().await;
    let started = Instant::now();
    let _guard = waiter.await.unwrap().unwrap();
    assert!((190 * MS..400 * MS).contains(&started.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn parked_waiters_retry_about_once_per_round_trip_in_total() {
    let setup = Setup::with_oldest().await;
    setup.nodes.0[0].set_rule(|_, _| Fault::DelayRequest(MS));
    let retry = Retry::fixed(MS).unlimited();
    let waiters = (0..500).map(|index| setup.lock(&format!("parked{index}")).retry(retry));
    let _waiters = join_all(waiters.map(start_waiting)).await;
    sleep(300 * MS).await;
    setup.nodes.memory(0).reset_calls();
    sleep(500 * MS).await;
    let attempts = setup.nodes.memory(0).calls().acquire;
    assert!((1..1_500).contains(&attempts), "{attempts} attempts");
}

/// With this many parked waiters, the minimum delay between attempts also outlasts the timeout.
#[tokio::test(start_paused = true)]
async fn parked_waiter_makes_last_attempt_before_its_timeout() {
    let setup = Setup::with_oldest().await;
    let lock = setup.behind_older_waiters().await;
    let blocker = setup.hold(["a"]).await;
    setup.nodes.0[0].set_rule(|_, _| Fault::DelayRequest(2 * MS));
    let others = (0..1_000).map(|index| setup.lock(&format!("parked{index}")));
    let _others = join_all(others.map(start_waiting)).await;
    sleep(100 * MS).await;
    let waiter = start_waiting(lock.timeout(500 * MS)).await;
    blocker.release().await;
    let started = Instant::now();
    let _guard = waiter.await.unwrap().unwrap();
    assert!(started.elapsed() > 400 * MS, "the waiter wasn't parked");
}

#[tokio::test(start_paused = true)]
async fn next_task_makes_its_own_last_attempt() {
    let setup = Setup::with_oldest().await;
    let lock = setup.behind_older_waiters().await;
    let blocker = setup.hold(["a"]).await;
    let first = start_waiting(lock.clone().timeout(60 * SECOND)).await;
    let second = start_waiting(lock.timeout(500 * MS)).await;
    cancel(first).await;
    blocker.release().await;
    let _guard = second.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn next_task_inherits_place_in_backlog() {
    let mut setup = Setup::with_oldest().await;
    let older = setup.lock("older");
    let first = start_waiting(older.clone()).await;
    let _second = start_waiting(older).await;
    let _newer = setup.park("newer").await;
    cancel(first).await;
    cancel(setup.oldest.remove(3)).await;
    assert!(setup.is_subscribed("older") && !setup.is_subscribed("newer"));
}

#[tokio::test(start_paused = true)]
async fn cancelled_parked_waiter_leaves_nothing_behind() {
    let mut setup = Setup::with_oldest().await;
    let cancelled = setup.park("cancelled").await;
    let next = setup.park("next").await;
    cancel(cancelled).await;
    cancel(setup.oldest.remove(3)).await;
    assert!(setup.is_subscribed("next"), "the place wasn't given up");

    join_all(setup.oldest.drain(..).chain([next]).map(cancel)).await;
    setup.holder.take().unwrap().release().await;
    setup.nodes.assert_clean(&setup.redlock).await;
    for name in ["x0", "y0", "cancelled"] {
        assert_eq!(setup.redlock.inspect(name).await.unwrap().waiting(), 0);
        assert!(!setup.is_subscribed(name));
    }
}

#[tokio::test(start_paused = true)]
async fn holder_gives_up_its_place_in_backlog() {
    let setup = Setup::with_oldest().await;
    let blocker = setup.hold(["a"]).await;
    let first = start_waiting(setup.redlock.lock_all(["a", "b"])).await;
    let _second = start_waiting(setup.redlock.lock_all(["a", "b", "second"])).await;
    assert!(!setup.is_subscribed("second"));
    blocker.release().await;
    let _guard = first.await.unwrap().unwrap();
    sleep(10 * MS).await;
    assert!(setup.is_subscribed("second"));
}

#[tokio::test(start_paused = true)]
async fn parked_waiter_times_out_with_contention_error() {
    let setup = Setup::with_oldest().await;
    let error = setup.lock("parked").timeout(100 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert!(error.is_contended(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn waiters_behind_long_term_holder_stop_holding_up_others() {
    let setup = Setup::with_oldest().await;
    let _waiter = setup.park("parked").await;
    // The oldest waiters are refused again when they check for a lost notification.
    sleep(6 * SECOND).await;
    assert!(setup.is_subscribed("parked"));
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiters_stop_holding_up_others() {
    let setup = Setup::new().await;
    let locks = (0..OLDEST).map(|index| setup.lock(&format!("unpolled{index}")));
    let mut unpolled = join_all(locks.map(Lock::into_future));
    assert!(timeout(10 * MS, &mut unpolled).await.is_err());
    let _waiter = start_waiting(setup.lock("parked").retry(Retry::default())).await;
    assert!(!setup.is_subscribed("parked"));
    sleep(2 * SECOND).await;
    assert!(setup.is_subscribed("parked"));
}

#[tokio::test(start_paused = true)]
async fn single_resource_waiters_and_writers_are_not_part_of_backlog() {
    let setup = Setup::new().await;
    let other = setup.nodes.redlock();
    let mut held = Vec::new();
    for index in 0..OLDEST {
        let name = format!("other{index}");
        held.push(other.lock(&name).await.unwrap());
        held.push(other.rw_lock(&name).read().await.unwrap());
        start_waiting(setup.redlock.lock(&name)).await;
        let rw_lock = setup.redlock.rw_lock(&name);
        tokio::spawn(async move { rw_lock.write().await });
    }
    sleep(10 * MS).await;
    let _first = start_waiting(setup.redlock.lock_all(["x0", "y0"])).await;
    let _second = start_waiting(setup.redlock.lock_all(["x0", "y0", "second"])).await;
    assert!(setup.is_subscribed("second"));
}

#[tokio::test(start_paused = true)]
async fn batch_behind_one_held_resource_does_not_delay_other_calls() {
    let setup = Setup::new().await;
    let batch = (0..200).map(|index| {
        let accounts = [index, index + 1].map(|account| format!("account{account}"));
        setup.redlock.lock_all(["x0", &accounts[0], &accounts[1]])
    });
    let _batch = join_all(batch.map(start_waiting)).await;
    let blocker = setup.hold(["account50"]).await;
    let waiter = start_waiting(setup.redlock.lock_all(["account50", "account150"])).await;
    blocker.release().await;
    let guard = timeout(10 * MS, waiter).await;
    let _guard = guard.expect("the call was parked").unwrap().unwrap();
}

/// A client whose waiters are blocked by another client, which holds the pairs `x0` and `y0`, `x1`
/// and `y1`, and so on.
struct Setup {
    nodes: Nodes,
    redlock: Redlock,
    log: Arc<EventLog>,
    holder: Option<Guard>,
    oldest: Vec<Waiter>,
    next_pair: Cell<usize>,
}

impl Setup {
    async fn new() -> Self {
        let nodes = Nodes::new(1);
        let log = Arc::<EventLog>::default();
        let retry = Retry::fixed(HOUR).unlimited();
        let builder = nodes.builder().retry(retry).observer(Arc::clone(&log));
        let mut setup = Self {
            redlock: builder.build().unwrap(),
            nodes,
            log,
            holder: None,
            oldest: Vec::new(),
            next_pair: Cell::new(0),
        };
        setup.holder = Some(setup.hold((0..OLDEST).flat_map(pair)).await);
        setup
    }

    /// Starts just enough waiters that the next one is parked.
    async fn with_oldest() -> Self {
        let mut setup = Self::new().await;
        for index in 0..OLDEST {
            let lock = setup.lock(&format!("oldest{index}"));
            setup.oldest.push(start_waiting(lock).await);
        }
        setup
    }

    /// Returns a lock on a held pair and a resource that identifies the waiter.
    fn lock(&self, name: &str) -> Lock {
        let [x, y] = self.next_pair();
        self.redlock.lock_all([&x, &y, name])
    }

    /// Cycles through the pairs, so that no resource becomes hot.
    fn next_pair(&self) -> [String; 2] {
        pair(self.next_pair.replace((self.next_pair.get() + 1) % OLDEST))
    }

    async fn park(&self, name: &str) -> Waiter {
        let waiter = start_waiting(self.lock(name)).await;
        assert!(!self.is_subscribed(name), "{name} wasn't parked");
        waiter
    }

    /// Returns a lock on `a` and `b`, which are free but needed by an older waiter.
    async fn behind_older_waiters(&self) -> Lock {
        let [x, y] = self.next_pair();
        start_waiting(self.redlock.lock_all([&x, &y, "a", "b"])).await;
        self.redlock.lock_all(["a", "b"])
    }

    async fn hold(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Guard {
        let lock = self.nodes.redlock().lock_all(names);
        lock.ttl(HOUR).await.unwrap()
    }

    fn is_subscribed(&self, name: &str) -> bool {
        let resource = Resource::new(name).unwrap();
        self.nodes.memory(0).subscription_count(&resource) > 0
    }
}

fn pair(index: usize) -> [String; 2] {
    [format!("x{index}"), format!("y{index}")]
}

type Waiter = JoinHandle<Result<Guard, Error>>;

/// Spawns a task that acquires `lock`, and lets it run until it has to wait.
async fn start_waiting(lock: Lock) -> Waiter {
    let waiter = tokio::spawn(lock.into_future());
    sleep(5 * MS).await;
    waiter
}

/// Cancels a waiter, and lets the others react.
async fn cancel(waiter: Waiter) {
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    sleep(5 * MS).await;
}

/// How many of a client's oldest waiters are never parked.
const OLDEST: usize = 16;

const HOUR: Duration = Duration::from_secs(3_600);
