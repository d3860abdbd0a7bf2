//! Verifies nodes created from an SQLx pool against a real PostgreSQL server. The parent module
//! selects the SQLx version.

use std::sync::Arc;

use futures::future::join_all;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{LockNode, Vote},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::{
    backend::BackendKind,
    conformance::assert_all_rules,
    outages::{BoxError, Outage, run_on, run_on_pgbouncer},
    postgres::{PgBouncer, PoolMode, Postgres, PostgresOptions},
};

use super::sqlx::{
    Executor, PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use crate::{
    commits::{BLOCKED_COMMITS, blocked_commits, require_missing_standby},
    conformance::{OnPostgres, SKIPPED_RULES},
    support::{LONG, MS, acquire, builder, hour, resource, token, wait_until, with_test_timeouts},
};

fn pool(url: &str) -> PgPool {
    PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy_with(connect_options(url))
}

pub(super) fn connect_options(url: &str) -> PgConnectOptions {
    // PgBouncer rejects this startup parameter.
    url.parse::<PgConnectOptions>()
        .unwrap()
        .extra_float_digits(None)
}

/// Configures a short connect timeout. SQLx keeps retrying an unreachable server, so outage tests
/// have to wait for the whole timeout.
fn config(url: &str) -> PostgresConfig {
    let config = PostgresConfig::from(pool(url)).connect_timeout(5_000 * MS);
    config.response_timeout(LONG)
}

fn open_in(url: &str, schema: &str) -> PostgresNode {
    PostgresNode::new(config(url).schema(schema)).unwrap()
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_rules_hold_through_pgbouncer_in_transaction_mode() {
    assert_all_rules_through_pgbouncer(PoolMode::Transaction).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "repeat"]
async fn exhaustive_all_rules_hold_through_pgbouncer_in_session_mode() {
    assert_all_rules_through_pgbouncer(PoolMode::Session).await;
}

async fn assert_all_rules_through_pgbouncer(mode: PoolMode) {
    let server = Arc::new(Postgres::start().unwrap());
    let open = |url: &str, schema: &str| {
        PostgresNode::new(config(url).schema(schema).without_notifications()).unwrap()
    };
    let subject = |name| OnPostgres::pooled(&server, name, mode, open);
    assert_all_rules(subject, &[SKIPPED_RULES, &["notifications"]].concat()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn node_recovers_from_failover() {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, BoxError> {
        let node: Arc<dyn LockNode> = Arc::new(PostgresNode::new(pool(&url))?);
        Ok(node)
    };
    let direct = run_on(BackendKind::Postgres, Outage::Failover, connect);
    direct.await.unwrap();
    run_on_pgbouncer(Outage::Failover, connect).await.unwrap();
}

#[tokio::test]
async fn renewal_and_handoff_work_while_pool_is_exhausted() {
    let server = Postgres::start().unwrap();
    let pool = pool(&server.url());
    let _only_connection = pool.acquire().await.unwrap();
    let [holder, waiter] = [(); 2].map(|()| {
        builder()
            .node(with_test_timeouts(pool.clone()))
            .build()
            .unwrap()
    });
    let guard = holder.lock("r").await.unwrap();
    let next = tokio::spawn(waiter.lock("r").into_future());
    // A waiter only joins the queue this early if it can receive notifications.
    wait_until("the waiter is queued", async || {
        holder.inspect("r").await.unwrap().waiting() == 1
    })
    .await;
    guard.extend(hour().get()).await.unwrap();
    assert!(guard.release().await.is_released());
    assert!(next.await.unwrap().unwrap().is_valid());
}

#[tokio::test]
async fn node_uses_pool_hooks_and_rotated_password() {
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
    let terminate = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'hooked'";
    assert_eq!(server.sql(terminate).unwrap(), "t");
    wait_until("the node reconnects", async || {
        node.inspect(&resource("r")).await.is_ok()
    })
    .await;
}

#[test]
fn tls_root_certificates_cannot_be_combined_with_pool() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let config = PostgresConfig::from(pool("postgres://db")).root_certificates("pinned");
    let error = PostgresNode::new(config).unwrap_err();
    assert!(error.to_string().contains("on the pool itself"), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn pool_connect_error_includes_cause() {
    let mut server = Postgres::start().unwrap();
    server.kill();
    let error = open(&server.url())
        .inspect(&resource("r"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn prepared_statements_do_not_collide_behind_pooler() {
    let server = PostgresOptions::new()
        .set("default_transaction_isolation", "serializable")
        .start()
        .unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    // The clients' statements differ only in which table they use.
    let client = async |table: &str| {
        let node = with_test_timeouts(PostgresConfig::from(pool(&pooler.url())).schema(table));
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
async fn acquire_waiting_for_standby_succeeds_if_cancelled_and_fails_if_terminated() {
    let server = Postgres::start().unwrap();
    let node = with_test_timeouts(pool(&server.url()));
    assert_eq!(acquire(&node, "other", "mine").await, Vote::granted());
    require_missing_standby(&server).await;
    let mine = token("mine");
    for (signal, expected) in [
        ("pg_cancel_backend", Some(Vote::granted())),
        ("pg_terminate_backend", None),
    ] {
        let (vote, ()) = tokio::join!(node.acquire(resource(signal), &mine, hour()), async {
            wait_until("the commit is blocked", async || {
                blocked_commits(&server) == 1
            })
            .await;
            server
                .sql(&format!("SELECT {signal}(pid) {BLOCKED_COMMITS}"))
                .unwrap();
        });
        assert_eq!(vote.ok(), expected);
    }
}
