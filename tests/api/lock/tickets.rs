//! Tests when a waiter's ticket joins and leaves the queue, against in-memory nodes.

use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Guard, Retry,
    node::{Capability, Resource, Ticket},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{MS, Nodes, SECOND};

fn resource() -> Resource {
    Resource::new("r").unwrap()
}

/// Returns the node's tickets in order, starting with the one that the lock is reserved for.
fn tickets(node: &MemoryNode) -> Vec<Ticket> {
    let reserved = node.reservation(&resource());
    reserved
        .into_iter()
        .chain(node.queue(&resource()))
        .collect()
}

/// Gives the lock to a new client for a minute, bypassing any holder and waiters.
async fn new_holder(nodes: &Nodes) -> Guard {
    for node in &nodes.0 {
        node.inner().evict(&resource());
    }
    nodes.redlock().lock("r").ttl(60 * SECOND).await.unwrap()
}

/// A lock that is reserved for a polling waiter sits idle until the next poll, so the waiter stays
/// out of the queue for as long as that's fair.
#[tokio::test(start_paused = true)]
async fn polling_waiter_only_takes_a_ticket_after_being_overtaken() {
    let nodes = Nodes::new(1);
    let node = nodes.memory(0);
    node.disable(Capability::Notifications);
    let _holder = new_holder(&nodes).await;
    let lock = nodes.redlock().lock("r");
    let first = tokio::spawn(lock.clone().into_future());
    sleep(3 * SECOND).await;
    assert_eq!(tickets(node), []);

    let overtaker = new_holder(&nodes).await;
    let _second = tokio::spawn(lock.into_future());
    sleep(3 * SECOND).await;
    assert_eq!(tickets(node).len(), 1);

    overtaker.release().await;
    let guard = first.await.unwrap().unwrap();
    let _holder = new_holder(&nodes).await;
    drop(guard);
    sleep(3 * SECOND).await;
    assert_eq!(tickets(node), [], "the second task hasn't been overtaken");
}

#[tokio::test(start_paused = true)]
async fn polling_waiter_claims_its_reservation_despite_long_retry_delay() {
    let nodes = Nodes::new(1);
    let node = nodes.memory(0);
    node.disable(Capability::Notifications);
    let _holder = new_holder(&nodes).await;
    let retry = Retry::fixed(10 * SECOND).jitter(0.0).unwrap();
    let waiter = tokio::spawn(nodes.redlock().lock("r").retry(retry).into_future());
    sleep(SECOND).await;
    let overtaker = new_holder(&nodes).await;
    sleep(20 * SECOND).await;

    overtaker.release().await;
    let reservation = tickets(node)[0].reservation();
    let claimed = timeout(reservation, waiter)
        .await
        .expect("the reservation expired");
    assert!(claimed.unwrap().is_ok());
}

/// A subscribed waiter's reservation lasts at most one node timeout, which polling would miss.
#[tokio::test(start_paused = true)]
async fn waiter_replaces_its_ticket_when_it_falls_back_to_polling() {
    let nodes = Nodes::new(1);
    let node = nodes.memory(0);
    let reservations = || Vec::from_iter(tickets(node).into_iter().map(Ticket::reservation));
    let _holder = new_holder(&nodes).await;
    let _waiter = tokio::spawn(nodes.redlock().lock("r").into_future());
    sleep(10 * MS).await;
    assert_eq!(reservations(), [50 * MS]);

    node.forbid_notifications();
    sleep(3 * SECOND).await;
    let _overtaker = new_holder(&nodes).await;
    sleep(3 * SECOND).await;
    assert_eq!(reservations(), [SECOND]);
}

/// A grant consumes the ticket, even if the attempt goes on to fail.
#[tokio::test(start_paused = true)]
async fn failed_attempt_restores_ticket_until_waiter_is_cancelled() {
    let nodes = Nodes::new(3);
    let node = nodes.memory(0);
    let holder = new_holder(&nodes).await;
    let lock = nodes.redlock().lock("r").retry(Retry::fixed(SECOND));
    let waiter = tokio::spawn(lock.into_future());
    sleep(10 * MS).await;
    let ticket = tickets(node)[0];

    node.reset_calls();
    nodes.script(1, RequestKind::Acquire, Fault::DropRequest);
    nodes.script(2, RequestKind::Acquire, Fault::DropRequest);
    holder.release().await;
    sleep(10 * MS).await;
    assert_eq!(node.calls().acquire, 1);
    assert_eq!(tickets(node), [ticket]);

    waiter.abort();
    sleep(MS).await;
    assert_eq!(tickets(node), []);
}

#[tokio::test(start_paused = true)]
async fn ticket_that_arrives_after_the_timeout_is_removed() {
    let nodes = Nodes::new(1);
    let _holder = new_holder(&nodes).await;
    // The second attempt is the first to carry a ticket.
    nodes.0[0].script(
        RequestKind::Acquire,
        [Fault::None, Fault::DelayRequest(20 * MS)],
    );
    let redlock = nodes.redlock();
    redlock.lock("r").timeout(10 * MS).await.unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(tickets(nodes.memory(0)), []);
    assert_eq!(nodes.memory(0).calls().leave_queue, 1);
}

#[tokio::test(start_paused = true)]
async fn ticket_is_removed_after_a_brief_outage() {
    let nodes = Nodes::new(1);
    let node = nodes.memory(0);
    let _holder = new_holder(&nodes).await;
    let redlock = nodes.redlock();
    let waiter = tokio::spawn(redlock.lock("r").into_future());
    sleep(10 * MS).await;
    node.crash();
    waiter.abort();
    sleep(200 * MS).await;
    assert_eq!(tickets(node).len(), 1);

    node.restart();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(tickets(node), []);
}

#[tokio::test(start_paused = true)]
async fn failing_ticket_removal_delays_flush_by_at_most_two_seconds() {
    let nodes = Nodes::new(1);
    let _holder = new_holder(&nodes).await;
    nodes.0[0].script(RequestKind::LeaveQueue, [Fault::DropRequest; 100]);
    let redlock = nodes.redlock();
    let lock = redlock.lock("r").ttl(60 * SECOND);
    lock.timeout(10 * MS).await.unwrap_err();
    let start = Instant::now();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn node_without_a_queue_is_not_asked_to_remove_a_ticket() {
    let nodes = Nodes::new(3);
    nodes.memory(2).disable(Capability::Queue);
    let _holder = new_holder(&nodes).await;
    let redlock = nodes.redlock();
    let waiter = tokio::spawn(redlock.lock("r").timeout(20 * MS).into_future());
    sleep(10 * MS).await;
    assert_eq!(tickets(nodes.memory(0)).len(), 1);

    waiter.await.unwrap().unwrap_err();
    assert!(redlock.flush(MS).await, "a removal is being retried");
    assert_eq!(tickets(nodes.memory(0)), []);
}

#[tokio::test(start_paused = true)]
async fn waiter_cancelled_during_its_grant_leaves_no_reservation() {
    let nodes = Nodes::new(1);
    let holder = new_holder(&nodes).await;
    let redlock = nodes.redlock();
    let waiter = tokio::spawn(redlock.lock("r").into_future());
    sleep(10 * MS).await;
    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(20 * MS));
    nodes.script(0, RequestKind::LeaveQueue, Fault::DelayRequest(20 * MS));
    holder.release().await;
    sleep(5 * MS).await;
    assert_eq!(nodes.count_keys(), 1, "the grant should be in flight");

    waiter.abort();
    waiter.await.unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
}
