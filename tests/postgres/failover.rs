//! URLs with a primary and its standby.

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

fn both(first: &Postgres, second: &Postgres) -> PostgresConfig {
    let [first, second] = [first.port(), second.port()];
    config(&format!(
        "postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres"
    ))
}

/// A client that loses its lock if it waits for a hanging host to accept a new connection.
fn client(first: &Postgres, second: &Postgres) -> Redlock {
    let config = both(first, second).connect_timeout(HOUR);
    let node = PostgresNode::new(config.response_timeout(3_000 * MS)).unwrap();
    let builder = Redlock::builder().node(node).node_timeout(5_000 * MS);
    builder.ttl(30_000 * MS).timeout(LONG).build().unwrap()
}

#[tokio::test]
async fn a_standby_and_a_host_that_is_off_are_skipped() {
    let mut primary = Postgres::start().unwrap();
    let standby = primary.start_standby().unwrap();
    let node = with_test_timeouts(both(&standby, &primary));
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&primary), ["r"]);

    primary.kill();
    let node = with_test_timeouts(both(&primary, &standby));
    let error = node.inspect(&resource("r")).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    for reason in ["refused", "does not allow writes"] {
        assert!(error.to_string().contains(reason), "{error}");
    }

    standby.promote().unwrap();
    let answers = async || node.inspect(&resource("r")).await.is_ok();
    wait_until("the node finds the new primary", answers).await;
}

/// This also happens when a program releases its last locks on a new runtime.
#[tokio::test]
async fn a_closed_connection_is_replaced_on_the_same_host() {
    let first = Postgres::start().unwrap();
    let mut second = Postgres::start().unwrap();
    second.stop();
    let config = both(&first, &second).connect_timeout(HOUR);
    let node = PostgresNode::new(config.response_timeout(LONG)).unwrap();
    node.inspect(&resource("r")).await.unwrap();
    let end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE client_addr IS NOT NULL";
    assert_eq!(first.sql(end).unwrap(), "t");
    let answers = async || node.inspect(&resource("r")).await.is_ok();
    timeout(LONG, wait_until("the node answers", answers))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn each_host_has_its_own_timeout() {
    let mut first = Postgres::start().unwrap();
    let second = Postgres::start().unwrap();
    first.stop();
    let config = both(&first, &second).connect_timeout(5_000 * MS);
    let node = PostgresNode::new(config.response_timeout(LONG)).unwrap();
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    assert_eq!(rows(&second), ["r"]);

    // A listener on the first host would not receive this notification.
    first.resume();
    let mut notifications = node.subscribe_to(&resource("free"), None).await.unwrap();
    node.notify(&resource("free")).await.unwrap();
    timeout(LONG, notifications.next()).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_held_lock_survives_a_failover_to_a_synchronous_standby() {
    let mut primary = Postgres::start().unwrap();
    let standby = primary.start_standby().unwrap();
    primary.set("synchronous_standby_names", "*").unwrap();
    let state = || primary.sql("SELECT sync_state FROM pg_stat_replication");
    wait_until("the standby counts", async || state().unwrap() == "sync").await;
    let guard = client(&primary, &standby).lock("r").await.unwrap();

    primary.stop();
    standby.promote().unwrap();
    guard.while_held(sleep(35_000 * MS)).await.unwrap();
    let held = standby.sql("SELECT count(*) FROM redlocks.locks_held");
    assert_eq!(held.unwrap(), "1");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_held_lock_is_lost_if_the_new_primary_lacks_its_row() {
    let mut primary = Postgres::start().unwrap();
    primary.sql(&open(&primary.url()).setup_sql()).unwrap();
    let standby = primary.start_standby().unwrap();
    // It receives no later rows.
    standby.promote().unwrap();
    let redlock = client(&primary, &standby);
    let guard = redlock.lock("r").await.unwrap();

    primary.kill();
    timeout(LONG, guard.lost()).await.unwrap();
    redlock.lock("other").await.unwrap().release().await;
}

#[tokio::test]
async fn fencing_tokens_grow_after_a_failover_to_a_standby_that_lags() {
    // A new client knows no earlier token.
    let take_turn = async |server: &Postgres| {
        let guard = redlock(&server.url()).lock("r").fenced().await.unwrap();
        let fence = guard.fence();
        assert!(guard.release().await.is_released());
        fence
    };
    let primary = Postgres::start().unwrap();
    take_turn(&primary).await;
    let standby = primary.start_standby().unwrap();
    // It receives no later counter.
    standby.promote().unwrap();

    let last = take_turn(&primary).await;
    let next = take_turn(&standby).await;
    assert!(next > last, "{next} follows {last}");
}
