//! Runs the rollout example from `docs/migrating.md` against a real PostgreSQL server. Its leader
//! also holds the advisory lock that the application's previous release uses.

use std::{
    future::pending,
    sync::{Arc, LazyLock},
};

use redlocks_tests::{
    postgres::Postgres,
    server::{Direction, Flow},
};

use crate::support::{LONG, connect, redlock, wait_until};

include!("rollout/example.rs");

#[test]
fn book_matches_tested_example() {
    assert!(include_str!("../../docs/migrating.md").contains(include_str!("rollout/example.rs")));
}

#[tokio::test]
#[ignore = "slow"]
async fn candidate_does_not_block_create_index_and_steps_down_if_connection_hangs() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let advisory_url = proxy.url() + "?application_name=new";
    let old_release = connect(&server).await;
    let execute = async |sql| {
        timeout(LONG, old_release.batch_execute(sql))
            .await
            .unwrap()
            .unwrap()
    };
    execute("CREATE TABLE orders (id int); SELECT pg_advisory_lock(42)").await;

    let scenario = async {
        let has_tried_lock = "SELECT count(*) > 0 FROM pg_stat_activity
            WHERE application_name = 'new' AND query LIKE '%advisory_lock%'";
        wait_until("the new release is waiting", async || {
            server.sql(has_tried_lock).unwrap() == "t"
        })
        .await;
        execute("CREATE INDEX CONCURRENTLY ON orders (id)").await;
        assert_eq!(server.log().matches("deadlock").count(), 0);
        assert!(!is_leading());

        execute("SELECT pg_advisory_unlock(42)").await;
        wait_until("the new release is leading", async || is_leading()).await;
        proxy.set(Direction::Requests, Flow::Hold);
        wait_until("the leader steps down", async || !is_leading()).await;
    };
    let redlock = redlock(&server.url());
    tokio::select! {
        result = campaign(&redlock, &advisory_url) => panic!("the election exited: {result:?}"),
        () = scenario => {}
    }
}

/// `lead` holds a clone while it runs, so the reference count shows whether there is a leader.
static WORK: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

async fn lead(_: Term) -> anyhow::Result<()> {
    let _working = Arc::clone(&WORK);
    pending().await
}

fn is_leading() -> bool {
    Arc::strong_count(&WORK) > 1
}
