//! The conformance suite of `redlock-testkit`, with other clients and settings than the default ones
//! of `tests/stores`.

use std::sync::{Arc, Mutex, OnceLock};

use redlock_testkit::conformance::{Lacking, Subject};
use redlocks::{
    node::{LockNode, async_trait},
    postgres::PostgresNode,
};
use redlocks_tests::postgres::{PgBouncer, Postgres, PostgresOptions};

use crate::support::open;

/// Creates the tests, and adds the rules that never apply to the `lacking` list. The table contains
/// only locks, each with an expiry. It survives a restart, so there is no quarantine. It does not
/// count subscribers: `traps` tests that their flag expires.
macro_rules! suite {
    ([$($attribute:tt)*] $subject:expr $(, lacking: $lacking:ident)?) => {
        redlock_testkit::conformance_tests! {
            #[cfg_attr(test, $($attribute)*)] $subject,
            lacking:
                other_data,
                an_extension_adds_no_expiry,
                lost_scripts_are_loaded_again,
                dropping_a_stream_ends_its_subscription,
                a_dropped_subscribe_leaves_no_subscription,
                quarantine
                $(, $lacking)?
        }
    };
}

mod through_pgbouncer {
    use super::*;

    suite!([tokio::test, ignore = "repeat"] OnPostgres::pooled(), lacking: notifications);
}

mod with_the_example_for_deadpool {
    use redlocks::postgres::PostgresConfig;
    use redlocks_examples::other_postgres_client::Deadpool;

    use super::*;
    use crate::support::{deadpool, patient};

    fn open(url: &str) -> PostgresNode {
        patient(PostgresConfig::with_connector(Deadpool(deadpool(url))))
    }

    suite!([tokio::test, ignore = "repeat"] OnPostgres::direct(PostgresOptions::new()).with(open), lacking: notifications);
}

mod serializable_in_another_time_zone {
    use super::*;

    fn options() -> PostgresOptions {
        PostgresOptions::new()
            .set("default_transaction_isolation", "serializable")
            .set("timezone", "Pacific/Chatham")
            .set("datestyle", "German")
    }

    suite!([tokio::test, ignore = "repeat"] OnPostgres::direct(options()));
}

pub(crate) struct OnPostgres {
    open: fn(&str) -> PostgresNode,
    url: String,
    pooler: Mutex<Option<PgBouncer>>,
    server: Mutex<Postgres>,
    other: OnceLock<Postgres>,
}

impl OnPostgres {
    pub(crate) fn direct(options: PostgresOptions) -> Self {
        let server = options.start().unwrap();
        Self::new(&server.url(), server, None)
    }

    pub(crate) fn pooled() -> Self {
        let server = Postgres::start().unwrap();
        let pooler = PgBouncer::start(&server).unwrap();
        let url = format!("{}?pgbouncer=true", pooler.url());
        Self::new(&url, server, Some(pooler))
    }

    fn new(url: &str, server: Postgres, pooler: Option<PgBouncer>) -> Self {
        Self {
            open,
            url: url.replace('@', &format!(":{PASSWORD}@")),
            pooler: Mutex::new(pooler),
            server: Mutex::new(server),
            other: OnceLock::new(),
        }
    }

    /// Uses another client library.
    pub(crate) fn with(self, open: fn(&str) -> PostgresNode) -> Self {
        Self { open, ..self }
    }

    fn sql(&self, sql: &str) -> String {
        self.server.lock().unwrap().sql(sql).unwrap()
    }
}

#[async_trait]
impl Subject for OnPostgres {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new((self.open)(&self.url))
    }

    async fn open_another_store(&self) -> Result<Arc<dyn LockNode>, Lacking> {
        let other = self.other.get_or_init(|| Postgres::start().unwrap());
        Ok(Arc::new((self.open)(&other.url())))
    }

    fn secrets(&self) -> Result<Vec<String>, Lacking> {
        Ok(vec![PASSWORD.into()])
    }

    async fn cut_connections(&self) -> Result<(), Lacking> {
        self.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE client_addr IS NOT NULL",
        );
        Ok(())
    }

    async fn make_unreachable(&self) -> Result<(), Lacking> {
        // The pooler would keep requests until the server returns.
        *self.pooler.lock().unwrap() = None;
        self.server.lock().unwrap().kill();
        Ok(())
    }
}

const PASSWORD: &str = "s3same-0pen";
