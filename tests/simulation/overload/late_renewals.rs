//! Verifies the limit on concurrent renewals when thousands of them fall behind on a simulated
//! node.

use std::{future::pending, ops::Range};

use futures::future::try_join_all;
use redlock_core::{Guard, LockNode, Moment, NodeError, Operation, Reply, Request};
use redlock_testkit::{SimLink, SimRuntime};

use crate::harness::{Fleet, Intercepted, Interceptor, Log, MS, SECOND};

#[test]
fn late_renewals_have_bounded_concurrency() {
    let fleet = Fleet::new(1, MS);
    let start = fleet.sim.now();
    let in_flight = Log::default();
    let stall = Stall {
        sim: fleet.sim.clone(),
        period: start.saturating_add(2 * SECOND)..start.saturating_add(6_500 * MS),
        in_flight: in_flight.clone(),
    };
    let guards = acquire_locks(&fleet, stall, 3_000);
    fleet.sim.advance(12 * SECOND);
    // The first 128 renewals time out during the stall, which advances the window.
    assert_eq!(in_flight.len(), 128 + 1_024, "renewals in flight");
    assert!(guards.iter().all(Guard::is_valid));
}

/// Skipping a lock that has ended must not be mistaken for a response from the stalled node.
#[test]
fn locks_that_end_while_queued_do_not_raise_concurrency() {
    let fleet = Fleet::new(1, MS);
    let start = fleet.sim.now();
    let in_flight = Log::default();
    let stall = Stall {
        sim: fleet.sim.clone(),
        period: start.saturating_add(2 * SECOND)..start.saturating_add(6_500 * MS),
        in_flight: in_flight.clone(),
    };
    let mut guards = acquire_locks(&fleet, stall, 1_300);
    fleet.sim.advance(4 * SECOND);
    // The loss signals keep the detached locks in the queue.
    let _signals: Vec<_> = guards.iter().map(Guard::loss_signal).collect();
    let _leases: Vec<_> = guards.drain(600..650).map(Guard::into_lease).collect();
    fleet.sim.advance(2_400 * MS);
    assert_eq!(in_flight.len(), 128 + 1_024, "renewals in flight");
}

/// With a simple concurrency limit, the hanging renewals would occupy every slot.
#[test]
fn hanging_renewals_do_not_starve_other_renewals() {
    let fleet = Fleet::new(1, MS);
    let guards = acquire_locks(&fleet, HangingMaster, 9_000);
    fleet.sim.advance(12 * SECOND);
    for guard in &guards {
        let name = guard.resource().as_str();
        assert_eq!(
            guard.is_valid(),
            !HangingMaster::owns(name),
            "wrong validity for lock {name}"
        );
    }
}

/// Acquires `count` numbered locks through `interceptor`.
fn acquire_locks(fleet: &Fleet, interceptor: impl Interceptor, count: u32) -> Vec<Guard> {
    let link = fleet.cluster.links().remove(0);
    let builder = fleet.builder_on([Intercepted { link, interceptor }]);
    let redlock = builder.build().unwrap();
    let locks = (0..count).map(|number| redlock.lock(number.to_string()).into_future());
    fleet.sim.block_on(try_join_all(locks)).unwrap()
}

/// Delays every request sent during `period` until the period is over.
struct Stall {
    sim: SimRuntime,
    period: Range<Moment>,
    in_flight: Log<()>,
}

impl Interceptor for Stall {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let now = self.sim.now();
        if self.period.contains(&now) {
            self.in_flight.add(());
            self.sim.sleep(self.period.end.duration_since(now)).await;
        }
        link.call(request).await
    }
}

/// Simulates a three-master Redis Cluster in which one master never responds to renewals.
struct HangingMaster;

impl HangingMaster {
    fn owns(name: &str) -> bool {
        name.parse::<u32>().unwrap() % 3 == 0
    }
}

impl Interceptor for HangingMaster {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let is_renewal = matches!(request.operation, Operation::Extend { .. });
        if is_renewal && Self::owns(request.resource().as_str()) {
            return pending().await;
        }
        link.call(request).await
    }
}
