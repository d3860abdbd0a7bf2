//! Verifies key restoration under contention in the simulator.
//!
//! A lock is held on two of three nodes, and one of the two hangs. To keep its quorum, the holder
//! has to restore its key on the third node while other clients compete for it.

use std::time::Duration;

use futures::FutureExt;
use redlock_core::{Guard, Lock, Resource, Token, Ttl};
use redlock_testkit::NodeExt;

use crate::harness::{Fleet, Kind, MS, SECOND, scripted, seed_count};

#[test]
#[ignore = "slow"]
fn lock_survives_competing_try_acquire_calls() {
    scripted(|recorder| {
        let fleet = Fleet::on(recorder.sim(), 3, MS);
        let guard = acquire_then_degrade_quorum(&fleet, fleet.process().lock("r"));
        let others = [(); 3].map(|()| fleet.process().lock("r"));
        for lock in others.into_iter().cycle().take(30 * 12) {
            let sim = fleet.sim.clone();
            fleet.spawn(async move {
                let started = sim.now();
                assert!(
                    !matches!(lock.try_acquire().await, Ok(Some(_))),
                    "the lock was lost"
                );
                let elapsed = sim.now().duration_since(started);
                assert!(elapsed < 3 * SECOND, "try_acquire took {elapsed:?}");
            });
            fleet
                .sim
                .advance(fleet.sim.random().between(Duration::ZERO, SECOND / 15));
        }
        if !guard.is_valid() {
            recorder.fail(Kind::LockLost, "the lock was lost");
        }
    })
    .run(seed_count(20, 200));
}

#[test]
#[ignore = "slow"]
fn lock_survives_many_waiters_across_ttls() {
    for (waiters, ttl) in [
        (8, 300 * MS),
        (8, SECOND),
        (100, 10 * SECOND),
        (8, 60 * SECOND),
    ] {
        scripted(|recorder| {
            let fleet = Fleet::on(recorder.sim(), 3, MS);
            let lock = || fleet.process().lock("r").ttl(ttl);
            let guard = acquire_then_degrade_quorum(&fleet, lock());
            for _ in 0..waiters {
                fleet.spawn(lock().into_future().map(drop));
            }
            fleet.sim.advance(2 * ttl);
            if !guard.is_valid() {
                recorder.fail(
                    Kind::LockLost,
                    format!("lock lost with {waiters} waiters and a TTL of {ttl:?}"),
                );
            }
        })
        .run(seed_count(10, 50));
    }
}

/// The hung node's key expires, so on resuming it refuses the renewals that queued up meanwhile.
#[test]
fn lock_survives_hung_node_resuming() {
    scripted(|recorder| {
        let fleet = Fleet::on(recorder.sim(), 3, MS);
        let ttl = 2 * SECOND;
        let guard = acquire_then_degrade_quorum(&fleet, fleet.process().lock("r").ttl(ttl));
        recorder.acquired(0, &guard);
        fleet.sim.advance(fleet.sim.random().between(ttl, 2 * ttl));
        fleet.nodes()[0].resume();
        let next = fleet.process().lock("r").timeout(2 * ttl);
        if let Ok(next) = fleet.sim.block_on(next.into_future()) {
            recorder.acquired(1, &next);
        }
        if !guard.is_valid() {
            recorder.fail(Kind::LockLost, "the lock was lost");
        }
    })
    .run(seed_count(20, 200));
}

#[test]
fn drop_or_loss_withdraws_ticket_and_reservation() {
    let name = Resource::new("r").unwrap();
    let other = Token::from_bytes("other").unwrap();
    for (is_reserved, is_lost) in [(false, false), (true, false), (false, true), (true, true)] {
        let fleet = Fleet::new(3, MS);
        let hour = 3_600 * SECOND;
        let guard = acquire_then_degrade_quorum(&fleet, fleet.process().lock("r").ttl(hour));
        let third = &fleet.nodes()[2];
        fleet.sim.block_on(async {
            third.acquire(&name, &other, Ttl::MAX).await.unwrap();
            guard.extend(hour).await.unwrap_err();
            fleet.sim.sleep(5 * MS).await;
            // This bounds how long a crashed holder's ticket can delay other clients.
            assert_eq!(third.queue(&name)[0].reservation(), 4 * SECOND);
            if is_reserved {
                third.release_and_notify(&name, &other).await.unwrap();
                assert!(third.reservation(&name).is_some());
            }
            if is_lost {
                fleet.nodes()[1].evict(&name);
                guard.extend(hour).await.unwrap_err();
                assert!(!guard.is_valid());
            } else {
                drop(guard);
            }
            fleet.sim.sleep(5 * MS).await;
            let leftover = (third.queue(&name), third.reservation(&name));
            assert_eq!(leftover, (vec![], None), "the ticket was left behind");
        });
    }
}

#[test]
fn waiters_that_never_saw_a_quorum_take_over_promptly() {
    scripted(|recorder| {
        let fleet = Fleet::on(recorder.sim(), 3, MS);
        let guard = acquire_then_degrade_quorum(&fleet, fleet.process().lock("r").ttl(60 * SECOND));
        let acquisitions = fleet.keep_busy(3, |redlock| redlock.lock("r"));
        fleet.sim.advance(15 * SECOND);
        drop(guard);
        fleet.sim.advance(2 * SECOND);
        if acquisitions.len() == 0 {
            recorder.fail(Kind::NoProgress, "no waiter acquired the released lock");
        }
    })
    .run(seed_count(50, 200));
}

fn acquire_then_degrade_quorum(fleet: &Fleet, lock: Lock) -> Guard {
    let guard = fleet.acquire(lock);
    fleet.nodes()[2].evict(guard.resource());
    fleet.nodes()[0].hang();
    guard
}
