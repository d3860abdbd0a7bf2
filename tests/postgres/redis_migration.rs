//! Verifies, against real servers, that Redis and PostgreSQL treat reservations alike and that a
//! running fleet can migrate from one to the other.

use std::cell::Cell;

use futures::{TryStreamExt, future::join_all};
use redlocks::{
    Fence, Redlock,
    admin::LockState,
    node::{LockNode, Operation, Request, Ticket, Vote},
    redis_rs::RedisNode,
};
use redlocks_tests::{
    FLUSH_TIMEOUT, adapter::with_test_timeouts, postgres::Postgres, server::Server,
};
use tokio::{join, time::sleep};

use crate::support::{MS, builder, hour, open, resource, token, wait_until};

/// Returns a client with one node for each URL.
fn client(redis: &[String], postgres: Option<&str>) -> Redlock {
    let on_redis = |url: &String| with_test_timeouts(RedisNode::open(url).unwrap());
    let builder = builder().nodes(redis.iter().map(on_redis));
    builder.nodes(postgres.map(open)).build().unwrap()
}

#[tokio::test]
async fn unknown_reservation_format_counts_as_held_on_both_backends() {
    let redis = Server::start().unwrap();
    let postgres = Postgres::start().unwrap();
    // Lock once to create the row.
    let guard = client(&[], Some(&postgres.url())).lock("r").await.unwrap();
    guard.release().await;
    for unknown in ["v2/7", "1:2:3"] {
        let value = format!("redlocks:reserved:{unknown}");
        redis
            .cmd::<()>(&["SET", "r", &value, "EX", "3600"])
            .unwrap();
        assert_reserved(with_test_timeouts(RedisNode::open(redis.url()).unwrap())).await;

        let reserve = format!(
            "UPDATE redlocks.locks SET reserved_for = '{unknown}', \
             reserved_until = now() + interval '1 hour'"
        );
        postgres.sql(&reserve).unwrap();
        assert_reserved(open(&postgres.url())).await;
    }
}

/// Asserts that even the earliest ticket can't acquire `r`, and that it can still be inspected and
/// listed.
async fn assert_reserved(node: impl LockNode) {
    let acquire = Operation::Acquire {
        ttl: hour(),
        fence: None,
    };
    let request = Request::new(resource("r"), token("mine"), acquire);
    let claim = request.with_ticket(Ticket::after(0, 0, MS));
    assert_ne!(node.call(&claim).await.unwrap().vote, Vote::granted());

    let redlock = builder().node(node).build().unwrap();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    let status = redlock.inspect("r").await.unwrap();
    assert_eq!(*status.state(), LockState::Reserved);
    let listed: Vec<_> = redlock.list("").unwrap().try_collect().await.unwrap();
    assert_eq!(listed.len(), 1);
}

/// The backends that a service instance is configured to use.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Version {
    #[default]
    Redis,
    Both,
    Postgres,
    Stopped,
}

#[derive(Default)]
struct Instance {
    desired: Cell<Version>,
    /// The version that this instance was running when it last held the lock.
    running: Cell<Option<Version>>,
    holds: Cell<u32>,
}

#[tokio::test]
#[ignore = "slow"]
async fn rolling_migration_from_redis_to_postgres_preserves_mutual_exclusion() {
    let mut redis = Server::start().unwrap();
    let postgres = Postgres::start().unwrap();
    let redis_urls = [redis.url()];
    let postgres_url = postgres.url();
    let fleet: [Instance; 4] = Default::default();
    let is_held = Cell::new(false);
    let last_fence = Cell::new(Fence::default());

    let serve = async |instance: &Instance| {
        loop {
            let version = instance.desired.get();
            let redlock = match version {
                Version::Redis => client(&redis_urls, None),
                Version::Both => client(&redis_urls, Some(&postgres_url)),
                Version::Postgres => client(&[], Some(&postgres_url)),
                Version::Stopped => return,
            };
            while instance.desired.get() == version {
                let guard = redlock.lock("r").fenced().await.unwrap();
                assert!(!is_held.replace(true), "mutual exclusion violated");
                assert!(last_fence.replace(guard.fence()) < guard.fence());
                sleep(5 * MS).await;
                is_held.set(false);
                let release = guard.release().await;
                assert!(release.is_released(), "{release}");
                instance.running.set(Some(version));
                instance.holds.set(instance.holds.get() + 1);
            }
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
        }
    };
    let wait_for_progress = async || {
        for instance in &fleet {
            let before = instance.holds.get();
            let has_held = async || instance.holds.get() >= before + 2;
            wait_until("each instance gets the lock", has_held).await;
        }
    };
    let roll_out = async {
        for version in [Version::Redis, Version::Both, Version::Postgres] {
            for instance in &fleet {
                instance.desired.set(version);
                let is_replaced = async || instance.running.get() == Some(version);
                wait_until("the new version gets the lock", is_replaced).await;
                wait_for_progress().await;
            }
        }
        redis.kill();
        wait_for_progress().await;
        for instance in &fleet {
            instance.desired.set(Version::Stopped);
        }
    };
    join!(join_all(fleet.iter().map(serve)), roll_out);
}
