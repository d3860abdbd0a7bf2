//! Runs the `redlock-testkit` conformance suite against a real PostgreSQL server with non-default
//! clients and settings. `tests/backends` covers the defaults.

use std::sync::{Arc, OnceLock};

use redlock_testkit::conformance::{Subject, Unsupported};
use redlocks::{
    node::{LockNode, async_trait},
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_examples::custom_postgres_client::Deadpool;
use redlocks_tests::{
    conformance::assert_all_rules,
    postgres::{ADMIN, PgBouncer, PoolMode, Postgres, PostgresOptions},
    server::Proxy,
};

use crate::support::{config, deadpool, with_test_timeouts};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_rules_hold_through_pgbouncer() {
    let server = Arc::new(Postgres::start().unwrap());
    let subject = |name| OnPostgres::pooled(&server, name, PoolMode::Transaction, open);
    assert_all_rules(subject, &[SKIPPED_RULES, &["notifications"]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "repeat"]
async fn exhaustive_all_rules_hold_with_deadpool_example() {
    let server = Arc::new(Postgres::start().unwrap());
    let open: Open = |url, schema| {
        with_test_timeouts(PostgresConfig::with_connector(Deadpool(deadpool(url))).schema(schema))
    };
    let subject = |name| OnPostgres::direct(&server, name, open);
    assert_all_rules(subject, &[SKIPPED_RULES, &["notifications"]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "repeat"]
async fn exhaustive_all_rules_hold_if_serializable_and_in_another_time_zone() {
    let options = PostgresOptions::new()
        .set("default_transaction_isolation", "serializable")
        .set("timezone", "Pacific/Chatham")
        .set("datestyle", "German");
    let server = Arc::new(options.start().unwrap());
    assert_all_rules(
        |name| OnPostgres::direct(&server, name, open),
        SKIPPED_RULES,
    )
    .await;
}

/// Rules that never apply to PostgreSQL.
///
/// The table contains only locks, all of which expire, and it survives restarts, so there is no
/// quarantine. Subscribers are tracked by a flag rather than counted, and `pitfalls` verifies that
/// the flag expires.
pub(crate) const SKIPPED_RULES: &[&str] = &[
    "unrelated_data",
    "extend_never_adds_expiry",
    "flushed_scripts_are_reloaded",
    "dropping_stream_unsubscribes",
    "cancelled_subscribe_leaves_no_subscription",
    "quarantine",
];

/// One rule's isolated share of a server, so that its faults don't affect other rules.
pub(crate) struct OnPostgres {
    /// Used as the schema, role and application name.
    name: String,
    open: Open,
    proxy: Proxy,
    pooler: Option<PgBouncer>,
    server: Arc<Postgres>,
    other: OnceLock<Postgres>,
}

/// Creates a node using a particular client library.
type Open = fn(url: &str, schema: &str) -> PostgresNode;

fn open(url: &str, schema: &str) -> PostgresNode {
    with_test_timeouts(config(url).schema(schema))
}

impl OnPostgres {
    pub(crate) fn direct(server: &Arc<Postgres>, name: String, open: Open) -> Self {
        server
            .sql(&format!(
                "CREATE ROLE {name} LOGIN SUPERUSER IN ROLE {ADMIN}"
            ))
            .unwrap();
        Self {
            name,
            open,
            proxy: server.proxy().unwrap(),
            pooler: None,
            server: Arc::clone(server),
            other: OnceLock::new(),
        }
    }

    pub(crate) fn pooled(server: &Arc<Postgres>, name: String, mode: PoolMode, open: Open) -> Self {
        let pooler = PgBouncer::start_as(server, ADMIN, mode).unwrap();
        Self {
            proxy: pooler.proxy().unwrap(),
            pooler: Some(pooler),
            ..Self::direct(server, name, open)
        }
    }
}

#[async_trait]
impl Subject for OnPostgres {
    async fn open(&self) -> Arc<dyn LockNode> {
        let name = &self.name;
        let credentials = format!("{name}:{PASSWORD}@");
        let mut url = self.proxy.url().replace(&format!("{ADMIN}@"), &credentials);
        url += &format!("?application_name={name}");
        if self.pooler.is_some() {
            url += "&pgbouncer=true";
        }
        Arc::new((self.open)(&url, name))
    }

    async fn open_independent_node(&self) -> Result<Arc<dyn LockNode>, Unsupported> {
        let other = self.other.get_or_init(|| Postgres::start().unwrap());
        Ok(Arc::new((self.open)(&other.url(), &self.name)))
    }

    fn secrets(&self) -> Result<Vec<String>, Unsupported> {
        Ok(vec![PASSWORD.into()])
    }

    async fn close_connections(&self) -> Result<(), Unsupported> {
        let name = &self.name;
        // Match on either column: the pooler authenticates as a different role, and a listener has
        // a different application name.
        let sql = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE '{name}' IN (usename, application_name)"
        );
        assert_ne!(
            self.server.sql(&sql).unwrap(),
            "",
            "no connection was closed"
        );
        Ok(())
    }

    async fn make_unreachable(&self) -> Result<(), Unsupported> {
        self.proxy.refuse();
        self.proxy.cut();
        Ok(())
    }
}

const PASSWORD: &str = "s3same-0pen";
