//! Runs the leader of `docs/migrating.md`, which also holds the advisory lock of an older release.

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
fn the_book_has_the_code_that_is_tested() {
    assert!(include_str!("../../docs/migrating.md").contains(include_str!("rollout/example.rs")));
}

#[tokio::test]
#[ignore = "slow"]
async fn it_blocks_no_index_while_it_waits_and_steps_down_when_its_connection_goes_silent() {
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
        let asks = "SELECT count(*) > 0 FROM pg_stat_activity
            WHERE application_name = 'new' AND query LIKE '%advisory_lock%'";
        wait_until("the new release waits", async || {
            server.sql(asks).unwrap() == "t"
        })
        .await;
        execute("CREATE INDEX CONCURRENTLY ON orders (id)").await;
        assert_eq!(server.log().matches("deadlock").count(), 0);
        assert!(!is_working());

        execute("SELECT pg_advisory_unlock(42)").await;
        wait_until("the new release works", async || is_working()).await;
        proxy.set(Direction::Requests, Flow::Hold);
        wait_until("it steps down", async || !is_working()).await;
    };
    let redlock = redlock(&server.url());
    tokio::select! {
        result = take_part(&redlock, &advisory_url) => panic!("the election has ended: {result:?}"),
        () = scenario => {}
    }
}

/// The leader's work owns a clone of this.
static WORK: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

async fn lead(_: Term) -> anyhow::Result<()> {
    let _working = Arc::clone(&WORK);
    pending().await
}

fn is_working() -> bool {
    Arc::strong_count(&WORK) > 1
}
