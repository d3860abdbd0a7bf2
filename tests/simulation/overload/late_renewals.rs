//! Thousands of locks whose renewals fall behind.

use std::{future::pending, ops::Range};

use futures::future::try_join_all;
use redlock_core::{Guard, LockNode, Moment, NodeError, Operation, Reply, Request};
use redlock_testkit::{SimLink, SimRuntime};

use crate::harness::{Fleet, Intercepted, Interceptor, Log, MS, SECOND};

#[test]
fn late_renewals_are_not_sent_all_at_once() {
    let fleet = Fleet::new(1, MS);
    let start = fleet.sim.now();
    let in_flight = Log::default();
    let stall = Stall {
        sim: fleet.sim.clone(),
        time: start.saturating_add(2 * SECOND)..start.saturating_add(6_500 * MS),
        in_flight: in_flight.clone(),
    };
    let guards = hold(&fleet, stall, 3_000);
    fleet.sim.advance(12 * SECOND);
    // The first 128 renewals time out during the stall, and so move the window.
    assert_eq!(in_flight.len(), 128 + 1_024, "renewals in flight");
    assert!(guards.iter().all(Guard::is_valid));
}

/// With a plain limit, the hanging renewals would take all places.
#[test]
fn renewals_that_hang_do_not_cost_the_other_locks() {
    let fleet = Fleet::new(1, MS);
    let guards = hold(&fleet, HangingMaster, 9_000);
    fleet.sim.advance(12 * SECOND);
    for guard in &guards {
        let name = guard.resource().as_str();
        assert_eq!(
            guard.is_valid(),
            !HangingMaster::has(name),
            "is {name} held?"
        );
    }
}

/// Acquires locks whose names are numbers.
fn hold(fleet: &Fleet, interceptor: impl Interceptor, count: u32) -> Vec<Guard> {
    let link = fleet.cluster.links().remove(0);
    let builder = fleet.builder_on([Intercepted { link, interceptor }]);
    let redlock = builder.build().unwrap();
    let locks = (0..count).map(|number| redlock.lock(number.to_string()).into_future());
    fleet.sim.block_on(try_join_all(locks)).unwrap()
}

/// Holds back the requests of a period until its end.
struct Stall {
    sim: SimRuntime,
    time: Range<Moment>,
    in_flight: Log<()>,
}

impl Interceptor for Stall {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let now = self.sim.now();
        if self.time.contains(&now) {
            self.in_flight.add(());
            self.sim.sleep(self.time.end.duration_since(now)).await;
        }
        link.call(request).await
    }
}

/// One of the three masters of a cluster, which answers no renewal.
struct HangingMaster;

impl HangingMaster {
    fn has(name: &str) -> bool {
        name.parse::<u32>().unwrap() % 3 == 0
    }
}

impl Interceptor for HangingMaster {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        let is_renewal = matches!(request.operation, Operation::Extend { .. });
        if is_renewal && Self::has(request.resource().as_str()) {
            return pending().await;
        }
        link.call(request).await
    }
}
