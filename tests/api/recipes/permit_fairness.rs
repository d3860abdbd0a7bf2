//! Verifies, against in-memory nodes, the order in which semaphore and reader-writer lock waiters
//! are served, and which of them may share a batch while their process holds the gate.

use std::{pin::pin, time::Duration};

use futures::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{Guard, Redlock};
use tokio::{
    spawn,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::spin_detector::SpinDetector;
use crate::support::{MS, Nodes, SECOND};

const ROUND_TRIP: Duration = Duration::from_millis(10);
const LONG_ROUND_TRIP: Duration = Duration::from_millis(150);

#[tokio::test(start_paused = true)]
async fn batch_is_served_within_four_round_trips() {
    for sizes in [&[1; 8][..], &[4, 1, 1, 1, 1]] {
        let nodes = single_node(ROUND_TRIP);
        let semaphore = || client(&nodes).semaphore("s", 8);
        let held = semaphore().acquire_many(8).await.unwrap();
        let local = semaphore();
        let batch = try_join_all(sizes.iter().map(|&size| local.acquire_many(size)));
        let batch = start_waiting(batch).await;

        join_all(held.into_iter().map(Guard::release)).await;
        let start = Instant::now();
        let _permits = batch.await.unwrap().unwrap();
        let elapsed = start.elapsed();
        assert!(elapsed <= 4 * ROUND_TRIP, "{sizes:?}: {elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn batch_is_limited_to_the_total_number_of_permits() {
    for size in [1, 2] {
        let nodes = single_node(ROUND_TRIP);
        let semaphore = || client(&nodes).semaphore("s", 2);
        let held = semaphore().acquire_many(2).await.unwrap();
        let busy = semaphore();
        let mut backlog: FuturesUnordered<_> = (0..6).map(|_| busy.acquire_many(size)).collect();
        timeout(SECOND, backlog.next()).await.unwrap_err();
        let next_process = spawn(semaphore().acquire_many(2));
        timeout(SECOND, backlog.next()).await.unwrap_err();

        drop(held);
        let served_first = backlog.take_until(next_process).map(Result::unwrap);
        assert_eq!(served_first.count().await * size, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn callers_in_a_batch_keep_their_own_settings() {
    let nodes = single_node(ROUND_TRIP);
    let semaphore = || client(&nodes).semaphore("s", 2);
    let held = semaphore().acquire_many(2).await.unwrap();
    let local = semaphore();
    let acquire_as = |owner| {
        local
            .clone()
            .configure_lock(|lock| lock.owner(owner))
            .acquire()
    };
    let batch = start_waiting(try_join_all(["first", "second"].map(acquire_as))).await;

    drop(held);
    let permits = batch.await.unwrap().unwrap();
    assert_eq!(permits[0].owner(), Some("first"));
    assert_eq!(permits[1].owner(), Some("second"));
}

#[tokio::test(start_paused = true)]
async fn caller_with_a_lower_limit_never_gets_an_extra_permit() {
    for extras_held_for in [Duration::ZERO, SECOND] {
        let nodes = single_node(ROUND_TRIP);
        let builder = nodes.builder().runtime(SpinDetector::default());
        let local = builder.timeout(3 * SECOND).build().unwrap();
        let with_limit = |limit| local.semaphore("s", limit).acquire();
        let _first = with_limit(1).await.unwrap();
        let remote = client(&nodes);
        let extras = remote.semaphore("s", 8).acquire_many(7).await.unwrap();
        spawn(async move {
            sleep(extras_held_for).await;
            drop(extras);
        });
        sleep(5 * ROUND_TRIP).await;

        let (higher, lower) = futures::join!(with_limit(8), with_limit(1));
        assert!(higher.is_ok(), "{higher:?}");
        assert!(lower.unwrap_err().is_contended());
    }
}

#[tokio::test(start_paused = true)]
async fn new_callers_bypass_the_queue_for_all_but_the_last_permit() {
    let nodes = single_node(ROUND_TRIP);
    let semaphore = || client(&nodes).semaphore("s", 3);
    let held = semaphore().acquire_many(3).await.unwrap();
    // This waiter holds the gate, but it's no longer polled by the time the permits are released.
    let mut waiter = pin!(semaphore().acquire());
    timeout(SECOND, &mut waiter).await.unwrap_err();
    join_all(held.into_iter().map(Guard::release)).await;

    let newcomer = semaphore().timeout(10 * ROUND_TRIP);
    let first = spawn(newcomer.acquire());
    // The second caller arrives during the first one's attempt, which follows two reads.
    sleep(2 * ROUND_TRIP + MS).await;
    let _second = newcomer.acquire().await.unwrap();
    let _first = first.await.unwrap().unwrap();
    assert!(newcomer.acquire().await.unwrap_err().is_contended());
    let _last = waiter.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiter_retries_a_permit_after_losing_the_race_for_it() {
    let nodes = single_node(ROUND_TRIP);
    let semaphore = || client(&nodes).semaphore("s", 1);
    let held = semaphore().acquire().await.unwrap();
    let waiter = start_waiting(semaphore().acquire()).await;
    nodes.script(0, RequestKind::Acquire, Fault::Refuse);
    drop(held);
    let _permit = waiter.await.unwrap().unwrap();
}

/// Under overload, the caller that a process queued for has often left by the time its turn comes.
#[tokio::test(start_paused = true)]
async fn later_caller_inherits_a_cancelled_callers_turn_despite_high_latency() {
    let nodes = single_node(LONG_ROUND_TRIP);
    let semaphore = || client(&nodes).semaphore("s", 1);
    let held = semaphore().acquire().await.unwrap();
    let local = semaphore();
    let ahead = start_waiting(semaphore().acquire()).await;
    let cancelled = start_waiting(local.acquire()).await;
    let later = start_waiting(local.acquire()).await;
    let _behind = start_waiting(semaphore().acquire()).await;

    cancelled.abort();
    drop(held);
    drop(ahead.await.unwrap().unwrap());
    let _permit = later.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn writer_blocks_new_readers_after_the_reader_ahead_is_cancelled() {
    let nodes = single_node(ROUND_TRIP);
    let remote = client(&nodes).rw_lock("r");
    let mut readers = try_join_all((0..32).map(|_| remote.read())).await.unwrap();
    let local = client(&nodes).rw_lock("r");
    let cancelled = spawn(local.read());
    let _writer = start_waiting(local.write()).await;

    cancelled.abort();
    sleep(SECOND).await;
    readers.pop().unwrap().release().await;
    assert!(remote.try_read().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn writer_inherits_a_cancelled_readers_place_in_the_queue() {
    let nodes = single_node(ROUND_TRIP);
    let lock = || client(&nodes).rw_lock("r");
    let held = lock().write().await.unwrap();
    let local = lock();
    let ahead = start_waiting(lock().read()).await;
    let cancelled = spawn(local.read());
    let writer = start_waiting(local.write()).await;
    let behind = start_waiting(lock().read()).await;

    cancelled.abort();
    drop(held);
    let reader = ahead.await.unwrap().unwrap();
    sleep(SECOND).await;
    assert!(!behind.is_finished(), "a reader overtook the writer");
    assert!(lock().try_read().await.unwrap().is_none());
    drop(reader);
    let _guard = writer.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn high_latency_writer_keeps_its_place_when_latency_rises() {
    let nodes = single_node(LONG_ROUND_TRIP);
    let local = client(&nodes).rw_lock("r");
    let _reader = local.read().await.unwrap();
    let _writer = start_waiting(local.write()).await;
    let behind = start_waiting(client(&nodes).rw_lock("r").read()).await;

    set_round_trip(&nodes, 3 * LONG_ROUND_TRIP);
    sleep(10 * SECOND).await;
    assert!(!behind.is_finished(), "a reader overtook the writer");
}

#[tokio::test(start_paused = true)]
async fn writer_blocks_new_readers_again_after_its_gate_expires() {
    let nodes = single_node(ROUND_TRIP);
    let lock = || client(&nodes).rw_lock("r");
    let _reader = lock().read().await.unwrap();
    let mut writer = pin!(lock().write());
    timeout(SECOND, &mut writer).await.unwrap_err();

    // The gate isn't extended while the writer isn't being polled.
    sleep(2 * SECOND).await;
    assert!(lock().try_read().await.unwrap().is_some());
    timeout(SECOND, &mut writer).await.unwrap_err();
    assert!(lock().try_read().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn unpolled_writer_blocks_readers_for_at_most_its_ttl() {
    let nodes = single_node(ROUND_TRIP);
    let lock = || client(&nodes).rw_lock("r");
    let _reader = lock().read().await.unwrap();
    let ttl = 300 * MS;
    let mut writer = pin!(lock().configure_lock(|lock| lock.ttl(ttl)).write());
    timeout(SECOND, &mut writer).await.unwrap_err();
    assert!(lock().try_read().await.unwrap().is_none());
    sleep(ttl).await;
    assert!(lock().try_read().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn cancelled_writer_stops_blocking_local_readers_immediately() {
    let nodes = single_node(ROUND_TRIP);
    let lock = client(&nodes).rw_lock("r");
    let _reader = lock.read().await.unwrap();
    timeout(SECOND, lock.write()).await.unwrap_err();
    // The gate is still being released in the background.
    nodes.script(0, RequestKind::Release, Fault::DelayRequest(ROUND_TRIP));
    assert!(lock.try_read().await.unwrap().is_some());
}

/// Returns a node with some latency, so that calls that start together end up in the same batch.
fn single_node(round_trip: Duration) -> Nodes {
    let nodes = Nodes::new(1);
    set_round_trip(&nodes, round_trip);
    nodes
}

fn set_round_trip(nodes: &Nodes, round_trip: Duration) {
    nodes.0[0].set_rule(move |_, _| Fault::DelayReply(round_trip));
}

/// Returns a client that stands in for a separate process.
fn client(nodes: &Nodes) -> Redlock {
    nodes.builder().timeout(20 * SECOND).build().unwrap()
}

/// Spawns a call, and gives it time to take its place in the queue.
async fn start_waiting<T: Send + 'static>(
    call: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let task = spawn(call);
    sleep(2 * SECOND).await;
    assert!(!task.is_finished(), "the call didn't have to wait");
    task
}
