//! Nodes for a pool of sqlx. The parent module selects its version.

use std::sync::Arc;

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{LockNode, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::{
    conformance::assert_all_rules,
    postgres::{PgBouncer, Postgres, PostgresOptions},
};

use super::sqlx::{
    Executor, PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use crate::{
    commits::{WAITING, lose_the_standby, waiting},
    conformance::{OnPostgres, SKIPPED_RULES},
    support::{LONG, MS, acquire, builder, hour, resource, token, wait_until, with_test_timeouts},
};

fn pool(url: &str) -> PgPool {
    PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy(url)
        .unwrap()
}

/// sqlx keeps trying to reach a server that is down, so tests of that wait for the connect timeout.
fn open_in(url: &str, schema: &str) -> PostgresNode {
    let config = PostgresConfig::from(pool(url)).connect_timeout(5_000 * MS);
    PostgresNode::new(config.response_timeout(LONG).schema(schema)).unwrap()
}

fn open(url: &str) -> PostgresNode {
    open_in(url, "redlocks")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_rules_hold() {
    let server = Arc::new(Postgres::start().unwrap());
    assert_all_rules(
        |name| OnPostgres::direct(&server, name, open_in),
        SKIPPED_RULES,
    )
    .await;
}

#[tokio::test]
async fn locks_are_renewed_and_handed_over_while_the_pool_is_exhausted() {
    let server = Postgres::start().unwrap();
    let pool = pool(&server.url());
    let _only = pool.acquire().await.unwrap();
    let [holder, waiter] = [(); 2].map(|()| {
        builder()
            .node(with_test_timeouts(pool.clone()))
            .build()
            .unwrap()
    });
    let guard = holder.lock("r").await.unwrap();
    let next = tokio::spawn(waiter.lock("r").into_future());
    // Only a waiter that is notified takes a ticket so soon.
    wait_until("it waits", async || {
        holder.inspect("r").await.unwrap().waiting() == 1
    })
    .await;
    guard.extend(hour().get()).await.unwrap();
    assert!(guard.release().await.is_released());
    assert!(next.await.unwrap().unwrap().is_valid());
}

#[tokio::test]
async fn the_node_uses_the_hooks_and_the_current_password_of_the_pool() {
    let server = Postgres::start().unwrap();
    server
        .sql("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'first'")
        .unwrap();
    let options = PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async {
            connection
                .execute("SET application_name = 'hooked'")
                .await
                .map(drop)
        })
    });
    let pool = options
        .connect_lazy(&server.url_for("app", "first"))
        .unwrap();
    let node = with_test_timeouts(pool.clone());
    assert_eq!(acquire(&node, "r", "mine").await, Vote::granted());

    server.sql("ALTER ROLE app PASSWORD 'second'").unwrap();
    pool.set_connect_options(server.url_for("app", "second").parse().unwrap());
    let end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'hooked'";
    assert_eq!(server.sql(end).unwrap(), "t");
    wait_until("the node votes", async || {
        node.inspect(&resource("r")).await.is_ok()
    })
    .await;
}

#[test]
fn certificates_for_a_pool_are_an_error() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let config = PostgresConfig::from(pool("postgres://db")).root_certificates("pinned");
    let error = PostgresNode::new(config).unwrap_err();
    assert!(error.to_string().contains("on the pool itself"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_error_says_why_the_pool_cannot_connect() {
    let mut server = Postgres::start().unwrap();
    server.kill();
    let error = open(&server.url())
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn no_client_runs_the_statement_of_another_behind_a_pooler() {
    let server = PostgresOptions::new()
        .set("default_transaction_isolation", "serializable")
        .start()
        .unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    // The statements of these clients differ only in their table.
    let client = async |table: &str| {
        let options = pooler.url().parse::<PgConnectOptions>().unwrap();
        // PgBouncer rejects this start-up parameter.
        let pool = PgPoolOptions::new().connect_lazy_with(options.extra_float_digits(None));
        let node = with_test_timeouts(PostgresConfig::from(pool).schema(table));
        for number in 0..50 {
            assert_eq!(
                acquire(&node, &number.to_string(), table).await,
                Vote::granted()
            );
        }
        let own = format!("SELECT count(*) FROM {table}.locks WHERE token = '{table}'");
        assert_eq!(server.sql(&own).unwrap(), "50");
    };
    join_all(["a", "b", "c", "d"].map(client)).await;
}

#[tokio::test]
async fn a_grant_commits_once_and_counts_unless_its_waiting_process_is_terminated() {
    let server = Postgres::start().unwrap();
    let node = with_test_timeouts(pool(&server.url()));
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    lose_the_standby(&server).await;
    let mine = token("mine");
    for (signal, expected) in [
        ("pg_cancel_backend", Some(Vote::granted())),
        ("pg_terminate_backend", None),
    ] {
        let (vote, ()) = tokio::join!(node.acquire(resource(signal), &mine, hour()), async {
            wait_until("the commit waits", async || waiting(&server) == 1).await;
            server
                .sql(&format!("SELECT {signal}(pid) {WAITING}"))
                .unwrap();
        });
        assert_eq!(vote.ok(), expected);
    }
}
