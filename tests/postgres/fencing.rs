//! Verifies that `PostgresNode::fence_sql` protects a holder's transaction from a lock takeover,
//! against a real PostgreSQL server.

use redlock_testkit::NodeExt;
use redlocks::{
    node::{Fence, KeyState, LockNode, Ticket, Vote},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::Postgres;
use tokio::join;
use tokio_postgres::{Client, Error, error::SqlState};

use crate::support::{
    LONG, acquire, acquire_and_sweep, acquire_sql, acquire_with_ticket, advance_time, begin_with,
    builder, connect, expire, hour, is_held_by_another, open, resource, rows, token, wait_until,
    wait_until_blocked,
};

const ISOLATION_LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Begins a transaction and forces it to take its snapshot.
async fn begin(server: &Postgres, level: &str) -> Client {
    let client = connect(server).await;
    let sql = format!("BEGIN ISOLATION LEVEL {level}; SELECT 1");
    client.batch_execute(&sql).await.unwrap();
    client
}

/// Runs the fencing statement with the token `mine`, and returns `true` if it pinned a row. A
/// pinned row can't be taken over until the transaction ends.
async fn pin(transaction: &Client, node: &PostgresNode, name: &str) -> Result<bool, Error> {
    let sql = node.fence_sql();
    let name = name.as_bytes();
    let token = "mine".as_bytes();
    let row = transaction.query_opt(&sql, &[&name, &token]).await?;
    Ok(row.is_some())
}

#[tokio::test]
async fn fenced_transaction_blocks_takeover_past_ttl() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in ISOLATION_LEVELS {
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

/// Requests complete while a fenced transaction has their row pinned. The transaction stays open,
/// so any request that waited for it would time out.
#[tokio::test]
async fn requests_do_not_wait_for_fenced_transaction() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let mine = token("mine");
    for level in ISOLATION_LEVELS {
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

        // Acquiring another lock triggers a sweep.
        advance_time(&server, "30 days");
        acquire_and_sweep(&server, level).await;
        for name in [&released, &reset] {
            assert!(rows(&server).contains(name));
            assert!(is_held_by_another(acquire(&node, name, "theirs").await));
        }
        transaction.batch_execute("COMMIT").await.unwrap();
        advance_time(&server, "30 days");
        acquire_and_sweep(&server, "last").await;
        assert_eq!(rows(&server), ["last"]);
    }
}

#[tokio::test]
async fn waiter_acquires_released_lock_after_fenced_transaction_commits() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let redlock = builder().node(node.clone()).key_prefix("app:");
    let redlock = redlock.build().unwrap();
    let lock = redlock.lock("r");
    let guard = lock
        .try_acquire_with_token(token("mine"))
        .await
        .unwrap()
        .unwrap();
    let transaction = begin(&server, "READ COMMITTED").await;
    assert!(pin(&transaction, &node, "app:r").await.unwrap());
    assert!(guard.release().await.is_released());

    let multi = redlock.lock_all(["free", "r"]);
    assert!(multi.try_acquire().await.unwrap().is_none());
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
async fn fencing_rejects_stale_holder() {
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
    for level in ISOLATION_LEVELS {
        let transaction = begin(&server, level).await;
        for name in ["expired", "released", "reset", "taken over", "unknown"] {
            assert!(!pin(&transaction, &node, name).await.unwrap(), "{name}");
        }
    }
}

#[tokio::test]
async fn fencing_detects_takeover_after_transaction_begins() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in ISOLATION_LEVELS {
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
async fn renewal_after_transaction_begins_does_not_conflict() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    let mine = token("mine");
    for level in ISOLATION_LEVELS {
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
async fn fencing_waits_for_uncommitted_takeover_then_returns_no_row() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    // Until this commits, the fencing statement still sees an unexpired lock.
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

/// The fencing statement detects a takeover that happens after it takes its snapshot but before it
/// reaches the row.
#[tokio::test]
async fn fencing_detects_racing_takeover() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in ISOLATION_LEVELS {
        let name = level;
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let takeover = async {
            node.release(resource(name), &token("mine")).await.unwrap();
            assert_eq!(acquire(&node, name, "theirs").await, Vote::granted());
        };
        assert_takeover_detected(&server, &node, level, takeover).await;
    }
}

/// The fencing statement detects a takeover by a batch that has shared the row with a fenced
/// transaction. Sharing puts the batch's row locks in a multixact, PostgreSQL's record of several
/// transactions locking one row. This test fails without the `(id, token)` index.
#[tokio::test]
async fn fencing_detects_takeover_in_multixact() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    for level in ISOLATION_LEVELS {
        let name = level;
        assert_eq!(acquire(&node, name, "mine").await, Vote::granted());
        let takeover = async {
            let earlier = begin(&server, level).await;
            assert!(pin(&earlier, &node, name).await.unwrap());
            node.release(resource(name), &token("mine")).await.unwrap();
            let watch = format!(r#"[{{"op": "watch", "names": ["{name}"]}}]"#);
            let watch = format!("CALL redlocks.locks_v1_run('{watch}', NULL)");
            let batch = begin_with(&server, &watch).await;
            earlier.batch_execute("COMMIT").await.unwrap();
            let acquire = acquire_sql(name, "theirs") + "; COMMIT";
            batch.batch_execute(&acquire).await.unwrap();
        };
        assert_takeover_detected(&server, &node, level, takeover).await;
    }
}

/// Asserts that the fencing statement detects a takeover that happens while it is paused. `level`
/// is both the isolation level and the lock's name.
async fn assert_takeover_detected(
    server: &Postgres,
    node: &PostgresNode,
    level: &str,
    takeover: impl Future<Output = ()>,
) {
    let pause = begin_with(server, "SELECT pg_advisory_xact_lock(1)").await;
    let transaction = begin(server, level).await;
    let check = async {
        let sql = format!(
            "SELECT ({}) FROM pg_advisory_xact_lock(1)",
            node.fence_sql()
        );
        transaction
            .query_one(&sql, &[&level.as_bytes(), &"mine".as_bytes()])
            .await
    };
    let (checked, ()) = join!(check, async {
        wait_until_blocked(server).await;
        takeover.await;
        pause.batch_execute("COMMIT").await.unwrap();
    });
    match checked {
        Ok(row) => assert_eq!(row.get::<_, Option<i32>>(0), None, "{level}"),
        Err(error) => assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE)),
    }
}

#[tokio::test]
async fn pinned_row_refuses_acquire_immediately_and_queues_ticket() {
    let server = Postgres::start().unwrap();
    let node = open(&server.url());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());
    let transaction = begin(&server, "READ COMMITTED").await;
    assert!(pin(&transaction, &node, "r").await.unwrap());
    expire(&server, "r");
    let response = server.sql(&acquire_sql("r", "theirs")).unwrap();
    assert!(
        !response.contains("busy") && !response.contains("granted"),
        "{response}"
    );
    let ticket = Ticket::after(0, 1, LONG);
    assert!(is_held_by_another(
        acquire_with_ticket(&node, "r", ticket).await
    ));
    assert_eq!(node.queue_length(&resource("r")).await.unwrap(), 1);
}
