//! How long the default retry policy waits through an outage.

use futures::{FutureExt, future::join_all};
use redlock_core::{Error, Guard};
use redlock_testkit::MemoryNode;

use crate::harness::{Fleet, MS, SECOND};

#[test]
fn an_outage_ends_a_wait_at_its_timeout_or_else_within_about_ten_seconds() {
    for fail in [MemoryNode::crash, MemoryNode::hang] {
        let fleet = Fleet::new(1, MS);
        fail(&fleet.nodes()[0]);
        let redlock = fleet.process();
        let unavailable =
            |result: Result<Guard, _>| assert!(matches!(result, Err(Error::Unavailable(_))));
        let task = |number: u32| {
            redlock
                .lock((number % 10).to_string())
                .into_future()
                .map(unavailable)
        };
        let took = fleet.time(join_all((0..200).map(task)).map(drop));
        assert!((5 * SECOND..12 * SECOND).contains(&took), "{took:?}");
        // A semaphore first reads its gate, and tries it with a short TTL.
        let took = fleet.time(redlock.semaphore("s", 3).acquire().map(unavailable));
        assert!((5 * SECOND..14 * SECOND).contains(&took), "{took:?}");

        let timed_out = |result| assert!(matches!(result, Err(Error::TimedOut { .. })));
        let lock = redlock.lock("a").timeout(40 * SECOND);
        assert_eq!(fleet.time(lock.into_future().map(timed_out)), 40 * SECOND);
    }
}

#[test]
fn a_slow_node_that_is_needed_is_no_outage() {
    let fleet = Fleet::new(3, MS);
    let other = fleet
        .builder_on([fleet.cluster.links().remove(0)])
        .build()
        .unwrap();
    let _minority = fleet.acquire(other.lock("r"));
    let links = fleet.cluster.links();
    links[2].distance(300 * MS);
    let lock = fleet.builder_on(links).build().unwrap().lock("r");
    drop(fleet.acquire(lock.timeout(10 * SECOND)));
}
