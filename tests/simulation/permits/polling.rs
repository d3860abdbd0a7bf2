//! Verifies how waiters poll for permits on simulated nodes without notifications.

use std::time::Duration;

use futures::FutureExt;
use redlock_core::{LockNode, NodeError, NodeInfo, Redlock, Renewal, Reply, Request};
use redlock_testkit::SimLink;

use crate::harness::{Fleet, Intercepted, Interceptor, Log, MS, SECOND, WithoutNotifications};

#[test]
fn waiter_polls_all_permits_in_one_request_even_after_stall() {
    for is_reader in [true, false] {
        let fleet = Fleet::new(1, MS);
        let holder = fleet.process();
        let _writer = fleet.sim.block_on(holder.rw_lock("r").write()).unwrap();
        let permits = holder.semaphore("s", 64);
        let _permits = fleet.sim.block_on(permits.acquire_many(64)).unwrap();

        let (waiter, reads) = process_with_read_log(&fleet);
        fleet.spawn(async move {
            let result = if is_reader {
                waiter.rw_lock("r").read().await
            } else {
                waiter.semaphore("s", 64).acquire().await
            };
            panic!("the waiter should still be pending, got {result:?}");
        });
        for _ in 0..2 {
            fleet.sim.advance(5 * SECOND);
            reads.take();
            fleet.sim.advance(10 * SECOND);
            // The retry delay is between half a second and a second.
            assert!((9..=21).contains(&reads.len()), "{} reads", reads.len());
            fleet.nodes()[0].hang();
            fleet.sim.advance(3 * SECOND);
            fleet.nodes()[0].resume();
        }
    }
}

#[test]
fn idle_waiter_backs_off_while_holders_renew_their_permits() {
    let reads = [true, false].map(|is_reader| {
        let acquire = async |redlock: Redlock| {
            if is_reader {
                redlock.rw_lock("r").read().await
            } else {
                redlock.semaphore("s", 32).acquire().await
            }
        };
        let fleet = Fleet::new(1, MS);
        // With staggered renewals, the permit that expires first keeps changing, which looks like a
        // lock that keeps changing hands.
        let _permits = [(); 32].map(|()| {
            fleet.sim.advance(300 * MS);
            fleet.sim.block_on(acquire(fleet.process())).unwrap()
        });
        let (redlock, reads) = process_with_read_log(&fleet);
        let mut waiter = Box::pin(acquire(redlock));
        fleet.poll_for(5 * SECOND, &mut waiter);
        reads.take();
        fleet.poll_for(10 * SECOND, &mut waiter);
        reads.len()
    });
    // The retry policy's delay is between half a second and a second.
    let backs_off = reads.iter().all(|count| (9..=21).contains(count));
    assert!(backs_off, "{reads:?} reads in ten seconds");
}

#[test]
fn released_permit_is_acquired_within_one_retry_delay() {
    let mut idle_times = Vec::new();
    for seed in 0..40 {
        let fleet = Fleet::with_seed(seed, 3, MS);
        let held = fleet.process().semaphore("s", 8);
        let mut permits = fleet.sim.block_on(held.acquire_many(8)).unwrap();
        let semaphore = fleet.polling().build().unwrap().semaphore("s", 8);
        let mut waiter = semaphore.acquire().boxed();
        fleet.poll_for(fleet.sim.random().between(MS, 5 * SECOND), &mut waiter);
        drop(permits.remove(seed as usize % 8));
        idle_times.push(fleet.time(waiter.map(|permit| drop(permit.unwrap()))));
    }
    let max = *idle_times.iter().max().unwrap();
    let mean = idle_times.iter().sum::<Duration>() / 40;
    println!("permit idle time: mean {mean:?}, max {max:?}");
    assert!(max < SECOND + 20 * MS);
}

#[test]
fn expired_or_locally_released_permit_is_acquired_immediately() {
    for (seed, is_local) in (0..8).zip([true, false].into_iter().cycle()) {
        let fleet = Fleet::with_seed(seed, 3, MS);
        let other = fleet.process().semaphore("s", 8);
        let _held = fleet.sim.block_on(other.acquire_many(7)).unwrap();
        let semaphore = fleet.polling().build().unwrap().semaphore("s", 8);
        let expiring = other.configure_lock(|lock| lock.ttl(5 * SECOND).renewal(Renewal::off()));
        let holder = if is_local { &semaphore } else { &expiring };
        let last = fleet.sim.block_on(holder.acquire()).unwrap();
        let mut waiter = semaphore.acquire().boxed();
        fleet.poll_for(4_900 * MS, &mut waiter);
        if is_local {
            drop(last);
        } else {
            drop(last.into_lease());
        }
        let elapsed = fleet.time(waiter.map(|permit| drop(permit.unwrap())));
        assert!(elapsed < 120 * MS, "seed {seed}: {elapsed:?}");
    }
}

#[test]
fn timeout_error_names_holder() {
    let fleet = Fleet::new(3, MS);
    let holder = fleet.polling().owner("web-3").build().unwrap();
    let _writer = fleet.sim.block_on(holder.rw_lock("r").write()).unwrap();
    let waiter = fleet.polling().timeout(3 * SECOND).build().unwrap();
    let error = fleet.sim.block_on(waiter.rw_lock("r").read()).unwrap_err();
    assert!(error.to_string().contains("web-3"), "{error}");
}

/// Returns a process without notifications, and a log that counts its reads.
fn process_with_read_log(fleet: &Fleet) -> (Redlock, Log<()>) {
    let reads = Log::default();
    let links = fleet.cluster.links().into_iter().map(|link| Intercepted {
        link,
        interceptor: CountReads(reads.clone()),
    });
    (fleet.builder_on(links).build().unwrap(), reads)
}

struct CountReads(Log<()>);

impl Interceptor for CountReads {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        link.call(request).await
    }

    fn before_read(&self) {
        self.0.add(());
    }

    fn info(&self, link: &SimLink) -> NodeInfo {
        WithoutNotifications.info(link)
    }
}
