//! The statement that protects a transaction of the holder: `PostgresNode::fence_sql`.

use redlock_testkit::NodeExt;
use redlocks::{
    node::{Fence, KeyState, LockNode, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;
use tokio::join;
use tokio_postgres::{Client, Error, error::SqlState};

use crate::support::{
    acquire, acquire_and_sweep, acquire_sql, begin_with, builder, connect, expire, hour,
    is_held_by_another, open, pass_time, resource, rows, token, wait_until, wait_until_blocked,
};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Begins a transaction, and takes its snapshot.
async fn begin(server: &Postgres, level: &str) -> Client {
    let client = connect(server).await;
    let sql = format!("BEGIN ISOLATION LEVEL {level}; SELECT 1");
    client.batch_execute(&sql).await.unwrap();
    client
}

/// Whether the statement returns a row for the token `mine`.
async fn pin(transaction: &Client, node: &PostgresNode, name: &str) -> Result<bool, Error> {
    let sql = node.fence_sql();
    let name = name.as_bytes();
    let token = "mine".as_bytes();
    let row = transaction.query_opt(&sql, &[&name, &token]).await?;
    Ok(row.is_some())
}

#[tokio::test]
async fn an_open_transaction_blocks_a_takeover_beyond_the_ttl() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in LEVELS {
        let name = level;
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let transaction = begin(&server, level).await;
        assert!(pin(&transaction, &node, name).await.unwrap());
        expire(&server, name);
        assert!(is_held_by_another(acquire(&node, name, "theirs").await));
        transaction.batch_execute("COMMIT").await.unwrap();
        assert_eq!(acquire(&node, name, "theirs").await, Vote::granted());
    }
}

/// The transaction stays open, so a request that waited for it would fail with a timeout.
#[tokio::test]
async fn no_request_waits_for_an_open_transaction() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let mine = token("mine");
    for level in LEVELS {
        let released = format!("released {level}");
        let reset = format!("reset {level}");
        for name in [&released, &reset] {
            assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        }
        let transaction = begin(&server, level).await;
        for name in [&released, &reset] {
            assert!(pin(&transaction, &node, name).await.unwrap());
        }

        let name = resource(&released);
        assert_eq!(acquire(&node, &released, "mine").await, Vote::granted());
        for vote in [
            node.extend(&name, &mine, hour()).await,
            node.raise_fence(&name, &mine, Fence::new(1)).await,
            node.release_and_notify(&name, &mine).await,
        ] {
            assert!(matches!(vote, Ok(Vote::Granted { .. })), "{vote:?}");
        }
        let holder = node.reset(&resource(&reset)).await.unwrap();
        assert_eq!(holder.as_ref(), Some(&mine));

        // The grant of another lock sweeps the table.
        pass_time(&server, "30 days");
        acquire_and_sweep(&server, level).await;
        for name in [&released, &reset] {
            assert!(rows(&server).contains(name));
            assert!(is_held_by_another(acquire(&node, name, "theirs").await));
        }
        transaction.batch_execute("COMMIT").await.unwrap();
        pass_time(&server, "30 days");
        acquire_and_sweep(&server, "last").await;
        assert_eq!(rows(&server), ["last"]);
    }
}

#[tokio::test]
async fn a_waiter_gets_a_released_lock_after_the_commit() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let redlock = builder().node(node.clone()).key_prefix("app:");
    let redlock = redlock.build().unwrap();
    let lock = redlock.lock("r");
    let guard = lock.try_acquire_as(token("mine")).await.unwrap().unwrap();
    let transaction = begin(&server, "READ COMMITTED").await;
    assert!(pin(&transaction, &node, "app:r").await.unwrap());
    assert!(guard.release().await.is_released());

    let several = redlock.lock_all(["free", "r"]);
    assert!(several.try_acquire().await.unwrap().is_none());
    let free = node.inspect(&resource("app:free")).await.unwrap();
    assert_eq!(free, KeyState::Free);

    let (next, ()) = join!(lock.into_future(), async {
        let sql = "SELECT count(*) FROM redlocks.locks WHERE watched_until > now()";
        let is_waiting = async || server.sql(sql).unwrap() == "1";
        wait_until("the waiter has subscribed", is_waiting).await;
        transaction.batch_execute("COMMIT").await.unwrap();
    });
    assert!(next.unwrap().is_valid());
}

#[tokio::test]
async fn a_former_holder_gets_no_row() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for name in ["expired", "released", "reset", "taken over"] {
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
    }
    let mine = token("mine");
    node.release(resource("released"), &mine).await.unwrap();
    node.reset(&resource("reset")).await.unwrap();
    expire(&server, "expired");
    expire(&server, "taken over");
    assert_eq!(acquire(&node, "taken over", "next").await, Vote::granted());
    for level in LEVELS {
        let transaction = begin(&server, level).await;
        for name in ["expired", "released", "reset", "taken over", "unknown"] {
            assert!(!pin(&transaction, &node, name).await.unwrap(), "{name}");
        }
    }
}

#[tokio::test]
async fn a_takeover_after_the_start_of_the_transaction_is_noticed() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in LEVELS {
        let name = level;
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let transaction = begin(&server, level).await;
        expire(&server, name);
        assert_eq!(acquire(&node, name, "theirs").await, Vote::granted());
        let pinned = pin(&transaction, &node, name).await;
        if level == "READ COMMITTED" {
            assert!(!pinned.unwrap());
        } else {
            let conflict = SqlState::T_R_SERIALIZATION_FAILURE;
            assert_eq!(pinned.unwrap_err().code(), Some(&conflict));
        }
    }
}

#[tokio::test]
async fn a_renewal_after_the_start_of_the_transaction_is_no_conflict() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let mine = token("mine");
    for level in LEVELS {
        let name = level;
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let transaction = begin(&server, level).await;
        let vote = node.extend(resource(name), &mine, hour()).await;
        assert_eq!(vote.unwrap(), Vote::granted());
        assert!(pin(&transaction, &node, name).await.unwrap(), "{level}");
        expire(&server, name);
        assert!(is_held_by_another(acquire(&node, name, "theirs").await));
        transaction.batch_execute("COMMIT").await.unwrap();
    }
}

#[tokio::test]
async fn the_statement_waits_for_a_takeover_in_progress_and_then_returns_no_row() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    // The statement still sees the unexpired lease.
    let sql = format!(
        "UPDATE redlocks.locks SET expires_at = now(); {}",
        acquire_sql("r", "theirs")
    );
    let takeover = begin_with(&server, &sql).await;
    let transaction = begin(&server, "READ COMMITTED").await;
    let (pinned, ()) = join!(pin(&transaction, &node, "r"), async {
        wait_until_blocked(&server).await;
        takeover.batch_execute("COMMIT").await.unwrap();
    });
    assert!(!pinned.unwrap());
}
