//! Verifies multi-host URLs and failover against a real PostgreSQL primary and standby.

use futures::StreamExt;
use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    node::{FailureKind, LockNode, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::postgres::Postgres;
use tokio::time::{sleep, timeout};

use crate::support::{
    HOUR, LONG, MS, acquire, config, open, redlock, resource, rows, wait_until, with_test_timeouts,
};

fn multi_host(first: &Postgres, second: &Postgres) -> PostgresConfig {
    let [first, second] = [first.port(), second.port()];
    config(&format!(
        "postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres"
    ))
}

/// Returns a client for both hosts. Its connect timeout is much longer than its TTL, so it can only
/// keep a lock through a failover if it doesn't wait for the unresponsive host.
fn client(first: &Postgres, second: &Postgres) -> Redlock {
    let config = multi_host(first, second).connect_timeout(HOUR);
    let node = PostgresNode::new(config.response_timeout(3_000 * MS)).unwrap();
    let builder = Redlock::builder().node(node).node_timeout(5_000 * MS);
    builder.ttl(30_000 * MS).timeout(LONG).build().unwrap()
}

#[tokio::test]
async fn standby_and_unreachable_hosts_are_skipped() {
    let mut primary = Postgres::start().unwrap();
    let standby = primary.start_standby().unwrap();
    let node = with_test_timeouts(multi_host(&standby, &primary));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&primary), ["r"]);

    primary.kill();
    let node = with_test_timeouts(multi_host(&primary, &standby));
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    for reason in ["refused", "does not allow writes"] {
        assert!(error.to_string().contains(reason), "{error}");
    }

    standby.promote().unwrap();
    let responds = async || node.inspect(&resource("r")).await.is_ok();
    wait_until("the node finds the new primary", responds).await;
}

/// A closed connection doesn't make the node switch hosts, because the host may still be healthy.
/// For example, the node has to reconnect when an application releases its last locks on a new
/// runtime. The second host is suspended, so trying it would hang.
#[tokio::test]
async fn closed_connection_reconnects_to_same_host() {
    let first = Postgres::start().unwrap();
    let mut second = Postgres::start().unwrap();
    second.suspend();
    let config = multi_host(&first, &second).connect_timeout(HOUR);
    let node = PostgresNode::new(config.response_timeout(LONG)).unwrap();
    node.inspect(&resource("r")).await.unwrap();
    let terminate = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE client_addr IS NOT NULL";
    assert_eq!(first.sql(terminate).unwrap(), "t");
    let responds = async || node.inspect(&resource("r")).await.is_ok();
    timeout(LONG, wait_until("the node responds", responds))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn connect_timeout_applies_per_host() {
    let mut first = Postgres::start().unwrap();
    let second = Postgres::start().unwrap();
    first.suspend();
    let config = multi_host(&first, &second).connect_timeout(5_000 * MS);
    let node = PostgresNode::new(config.response_timeout(LONG)).unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&second), ["r"]);

    // The listener must connect to the second host too, even though the first is responding again.
    // The servers are independent, so a listener on the first would miss the notification.
    first.resume();
    let mut notifications = node.subscribe_to(&resource("free"), None).await.unwrap();
    node.notify(&resource("free")).await.unwrap();
    timeout(LONG, notifications.next()).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_survives_failover_to_synchronous_standby() {
    let mut primary = Postgres::start().unwrap();
    let standby = primary.start_standby().unwrap();
    primary.set("synchronous_standby_names", "*").unwrap();
    let state = || primary.sql("SELECT sync_state FROM pg_stat_replication");
    wait_until("the standby is synchronous", async || {
        state().unwrap() == "sync"
    })
    .await;
    let guard = client(&primary, &standby).lock("r").await.unwrap();

    primary.suspend();
    standby.promote().unwrap();
    guard.while_held(sleep(35_000 * MS)).await.unwrap();
    let held = standby.sql("SELECT count(*) FROM redlocks.locks_held");
    assert_eq!(held.unwrap(), "1");
}

#[tokio::test]
#[ignore = "slow"]
async fn unreplicated_lock_is_lost_on_failover() {
    let mut primary = Postgres::start().unwrap();
    primary.sql(&open(&primary.url()).setup_sql()).unwrap();
    let standby = primary.start_standby().unwrap();
    // Promoting the standby stops replication, so it never receives the lock's row.
    standby.promote().unwrap();
    let redlock = client(&primary, &standby);
    let guard = redlock.lock("r").await.unwrap();

    primary.kill();
    timeout(LONG, guard.lost()).await.unwrap();
    redlock.lock("other").await.unwrap().release().await;
}

#[tokio::test]
async fn fencing_tokens_increase_across_failover_to_lagging_standby() {
    // Use a new client each time, so that it hasn't seen any earlier fencing token.
    let next_fence = async |server: &Postgres| {
        let guard = redlock(&server.url()).lock("r").fenced().await.unwrap();
        let fence = guard.fence();
        assert!(guard.release().await.is_released());
        fence
    };
    let primary = Postgres::start().unwrap();
    next_fence(&primary).await;
    let standby = primary.start_standby().unwrap();
    // Promoting the standby stops replication, so its counter falls behind.
    standby.promote().unwrap();

    let last = next_fence(&primary).await;
    let next = next_fence(&standby).await;
    assert!(next > last, "expected {next} > {last}");
}
