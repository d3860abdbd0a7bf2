//! Verifies, against in-memory nodes, when semaphore and reader-writer lock waiters give up during
//! an outage, and that their errors tell an outage from contention.

use futures::{FutureExt, future::try_join_all};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Redlock, Retry,
    admin::Part,
    node::{Capability, Delivery, FailureKind, Resource},
};
use tokio::{
    spawn,
    time::{sleep, timeout},
};

use super::{builder, process};
use crate::support::{MS, Nodes, SECOND};

const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

#[tokio::test(start_paused = true)]
async fn waiter_gives_up_if_only_the_gate_can_be_acquired() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|kind, resource| match kind {
        RequestKind::Acquire if !is_gate(resource) => DOWN,
        _ => Fault::None,
    });
    let lock = client_with_attempts(&nodes, 3).rw_lock("r");
    for result in [lock.read().await, lock.write().await] {
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_write_does_not_use_up_a_readers_attempts() {
    let nodes = Nodes::new(1);
    // The reader arrives while the writer is acquiring the gate.
    nodes.0[0].script(RequestKind::Acquire, [Fault::DelayReply(MS), DOWN]);
    let lock = client_with_attempts(&nodes, 1).rw_lock("r");
    let (write, read) = futures::join!(lock.write(), lock.read());
    assert!(matches!(write, Err(Error::Unavailable(_))), "{write:?}");
    assert!(read.is_ok(), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn acquiring_the_gate_after_a_failure_resets_the_retry_limit() {
    let nodes = Nodes::new(1);
    // The first two attempts are for the gate, and the third is for the permits.
    nodes.0[0].script(RequestKind::Acquire, [DOWN, Fault::None, DOWN]);
    let lock = client_with_attempts(&nodes, 2).rw_lock("r");
    let _guard = lock.write().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn granting_a_permit_resets_every_waiters_retry_limit() {
    let nodes = Nodes::new(1);
    let mut faults = [DOWN, Fault::None].into_iter().cycle();
    nodes.0[0].set_rule(move |kind, resource| match kind {
        RequestKind::Acquire if !is_gate(resource) => faults.next().unwrap(),
        _ => Fault::None,
    });
    let semaphore = client_with_attempts(&nodes, 2).semaphore("s", 1);
    let use_permit = async |_| {
        let _permit = semaphore.acquire().await?;
        sleep(100 * MS).await;
        Ok::<_, Error>(())
    };
    try_join_all((0..4).map(use_permit)).await.unwrap();
}

/// The default retry policy tolerates each of the outages, but not all of them combined.
#[tokio::test(start_paused = true)]
async fn refusal_between_outages_resets_the_retry_limit() {
    for (part, held_on) in [
        (Part::Permit(0), 0..3),
        (Part::Permit(0), 1..3),
        (Part::Reader(0), 0..3),
        (Part::RwGate, 0..3),
    ] {
        let nodes = Nodes::new(3);
        // Polling ensures that the waiter notices every outage.
        (0..3).for_each(|node| nodes.memory(node).disable(Capability::Notifications));
        let held = part.resource("", &Resource::new("r").unwrap());
        nodes.occupy(held_on, held.as_str(), 60 * SECOND).await;
        let redlock = process(&nodes, "a");
        let mut waiter = match part {
            Part::Permit(_) => redlock.semaphore("r", 1).acquire().boxed(),
            _ => redlock.rw_lock("r").write().boxed(),
        };
        for fault in [Fault::None, DOWN].repeat(3) {
            for node in &nodes.0 {
                let held = held.clone();
                node.set_rule(move |_, key| if *key == held { fault } else { Fault::None });
            }
            let result = timeout(3 * SECOND, &mut waiter).await;
            assert!(result.is_err(), "stopped waiting for {held:?}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_an_outage_that_began_during_the_wait() {
    let nodes = Nodes::new(1);
    let semaphore = |owner| process(&nodes, owner).semaphore("s", 1);
    let _held = semaphore("a").acquire().await.unwrap();
    let waiter = spawn(semaphore("b").timeout(5 * SECOND).acquire());
    sleep(SECOND).await;
    nodes.memory(0).crash();
    let error = waiter.await.unwrap().unwrap_err();
    assert!(
        matches!(&error, Error::TimedOut { last, .. } if matches!(**last, Error::Unavailable(_))),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn timeout_behind_local_holders_reports_contention() {
    let nodes = Nodes::new(1);
    let semaphore = process(&nodes, "a").semaphore("s", 2).timeout(SECOND);
    let _held = semaphore.acquire_many(2).await.unwrap();
    let error = semaphore.acquire_many(2).await.unwrap_err();
    assert!(error.is_contended(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn timeout_just_after_another_callers_grant_reports_contention() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(20 * MS));
    let semaphore = process(&nodes, "a").semaphore("s", 1);
    // The first caller gets the permit at 40 ms. The second times out at 50 ms, before any of its
    // own requests have completed.
    let _first = spawn(semaphore.acquire());
    sleep(30 * MS).await;
    let error = semaphore.timeout(20 * MS).acquire().await.unwrap_err();
    assert!(error.is_contended(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn timeout_does_not_report_another_waiter_as_the_holder() {
    let nodes = Nodes::new(1);
    let semaphore = |owner| process(&nodes, owner).semaphore("s", 1);
    let _held = semaphore("a").acquire().await.unwrap();
    let _ahead = spawn(semaphore("b").acquire());
    sleep(SECOND).await;
    let error = semaphore("c").timeout(SECOND).acquire().await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert!(error.report().unwrap().holder().is_none(), "{error}");
}

/// Returns a client that gives up after this many consecutive failures.
fn client_with_attempts(nodes: &Nodes, attempts: u32) -> Redlock {
    let retry = Retry::fixed(SECOND).attempts(attempts).unwrap();
    let builder = builder(nodes).retry(retry).timeout(10 * SECOND);
    builder.build().unwrap()
}

fn is_gate(resource: &Resource) -> bool {
    resource.as_str().ends_with("gate")
}
