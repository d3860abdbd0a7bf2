//! Verifies `FenceTransaction` with SQLx transactions on a real PostgreSQL server.

use std::sync::atomic::{AtomicU32, Ordering};

use redlocks::{Error, postgres::FenceTransaction, recipes::Term};
use redlocks_tests::postgres::Postgres;
use tokio::sync::Notify;

use super::sqlx::{self, Executor, PgPool};
use crate::support::{builder, expire, open, redlock, with_test_timeouts};

#[tokio::test]
async fn fence_blocks_takeover_of_prefixed_locks_until_commit() {
    let server = Postgres::start().unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let locks = builder()
        .node(with_test_timeouts(pool.clone()))
        .key_prefix("app:")
        .build()
        .unwrap();
    let guards = [
        locks.lock_all(["a", "b"]).await.unwrap(),
        locks.semaphore("s", 2).acquire().await.unwrap(),
        locks.rw_lock("w").write().await.unwrap(),
    ];
    let mut transaction = pool.begin().await.unwrap();
    for guard in &guards {
        locks.fence(&mut transaction, &guard.lease()).await.unwrap();
    }
    // The fenced transaction blocks a takeover even after the lock expires. The other client has no
    // key prefix, so it uses the full name.
    expire(&server, "app:b");
    let other = redlock(&server.url()).lock("app:b");
    assert!(other.try_acquire().await.unwrap().is_none());
    transaction.commit().await.unwrap();

    let mut transaction = pool.begin().await.unwrap();
    let stale = locks.fence(&mut transaction, &guards[0].lease()).await;
    assert!(matches!(stale, Err(Error::Lost { .. })), "{stale:?}");
    assert!(other.try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn handle_passes_the_fencing_check_until_run_returns() {
    let server = Postgres::start().unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let locks = redlock(&server.url());
    let run = locks.lock("r").run(async |handle| {
        let mut transaction = pool.begin().await.unwrap();
        locks.fence(&mut transaction, &handle).await?;
        transaction.commit().await.unwrap();
        Ok::<_, Error>(handle)
    });
    let handle = run.await.unwrap();

    let mut transaction = pool.begin().await.unwrap();
    let stale = locks.fence(&mut transaction, &handle).await;
    assert!(matches!(stale, Err(Error::Lost { .. })), "{stale:?}");
}

#[tokio::test]
async fn sql_and_config_errors_are_not_reported_as_lock_loss() {
    let server = Postgres::start().unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let locks = redlocks::open(server.url()).unwrap();
    let guard = redlock(&server.url()).lock("r").await.unwrap();
    let mut transaction = pool.begin().await.unwrap();

    let multi = builder()
        .node(open(&server.url()))
        .node(open("postgres://other"))
        .build()
        .unwrap();
    let result = multi.fence(&mut transaction, &guard.lease()).await;
    assert!(matches!(result, Err(Error::Config(_))), "{result:?}");

    transaction
        .execute("SET TRANSACTION READ ONLY")
        .await
        .unwrap();
    let result = locks.fence(&mut transaction, &guard.lease()).await;
    assert!(
        matches!(&result, Err(Error::Transaction { cause, .. }) if cause.is::<sqlx::Error>()),
        "{result:?}"
    );
}

#[tokio::test]
async fn spawned_leader_is_reelected_after_failed_fencing_check() {
    let server = Postgres::start().unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let locks = builder()
        .node(with_test_timeouts(pool.clone()))
        .build()
        .unwrap();
    // Expire the lock in the first term so that its fencing check fails. The second term passes the
    // check and shuts down the election.
    let lead = async move {
        let terms = AtomicU32::new(0);
        let done = Notify::new();
        let body = async |term: Term| {
            if terms.fetch_add(1, Ordering::SeqCst) == 0 {
                expire(&server, "leader");
            }
            let mut transaction = pool.begin().await.unwrap();
            match locks.fence(&mut transaction, &term).await {
                Ok(()) => done.notify_one(),
                Err(error) => assert!(matches!(error, Error::Lost { .. }), "{error}"),
            }
        };
        let election = locks.leader("leader");
        election
            .run_with_shutdown(done.notified(), body)
            .await
            .unwrap();
        terms.into_inner()
    };
    assert_eq!(tokio::spawn(lead).await.unwrap(), 2);
}
