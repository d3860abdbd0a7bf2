//! What Redis and PostgreSQL have in common, and moving from one to the other.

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

/// A client for these servers.
fn client(redis: &[String], postgres: Option<&str>) -> Redlock {
    let on_redis = |url: &String| with_test_timeouts(RedisNode::open(url).unwrap());
    let builder = builder().nodes(redis.iter().map(on_redis));
    builder.nodes(postgres.map(open)).build().unwrap()
}

#[tokio::test]
async fn a_reservation_in_an_unknown_format_counts_as_held_on_both_stores() {
    let redis = Server::start().unwrap();
    let postgres = Postgres::start().unwrap();
    // This creates the row.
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

/// Checks that "r" is refused even to the smallest ticket, and is shown without an error.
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

/// The servers that an instance of a service uses.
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
    wanted: Cell<Version>,
    /// The version with which it has last held the lock.
    running: Cell<Option<Version>>,
    holds: Cell<u32>,
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_fleet_moves_from_redis_to_postgres() {
    let mut redis = Server::start().unwrap();
    let postgres = Postgres::start().unwrap();
    let redis_urls = [redis.url()];
    let postgres_url = postgres.url();
    let fleet: [Instance; 4] = Default::default();
    let is_held = Cell::new(false);
    let last_fence = Cell::new(Fence::default());

    let serve = async |instance: &Instance| {
        loop {
            let version = instance.wanted.get();
            let redlock = match version {
                Version::Redis => client(&redis_urls, None),
                Version::Both => client(&redis_urls, Some(&postgres_url)),
                Version::Postgres => client(&[], Some(&postgres_url)),
                Version::Stopped => return,
            };
            while instance.wanted.get() == version {
                let guard = redlock.lock("r").fenced().await.unwrap();
                assert!(!is_held.replace(true), "two holders");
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
    let everyone_holds_again = async || {
        for instance in &fleet {
            let before = instance.holds.get();
            let has_held = async || instance.holds.get() >= before + 2;
            wait_until("each instance gets the lock", has_held).await;
        }
    };
    let roll_out = async {
        for version in [Version::Redis, Version::Both, Version::Postgres] {
            for instance in &fleet {
                instance.wanted.set(version);
                let is_replaced = async || instance.running.get() == Some(version);
                wait_until("the new version gets the lock", is_replaced).await;
                everyone_holds_again().await;
            }
        }
        redis.kill();
        everyone_holds_again().await;
        for instance in &fleet {
            instance.wanted.set(Version::Stopped);
        }
    };
    join!(join_all(fleet.iter().map(serve)), roll_out);
}
