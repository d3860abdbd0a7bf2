//! The conformance suite of `redlock-testkit`.

use std::sync::Arc;

use futures::{StreamExt, stream};
use redlock_testkit::conformance::{Lacking, Rule, Subject, assert_conforms};
use redlocks::node::{LockNode, Resource, async_trait};
use redlocks_tests::{mysql::MySql, server::Proxy};

use crate::support::{PASSWORD, create_table, key, open, user_with};

/// Each record of a lock has an expiry. The table survives a restart, so there is no quarantine.
/// Prepared statements end only with their connection.
const LACKING: &[&str] = &[
    "notifications",
    "an_extension_adds_no_expiry",
    "quarantine",
    "lost_scripts_are_loaded_again",
];

/// The rules share a server, because its start takes longer than most of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_rules_hold() {
    let server = Arc::new(MySql::start().unwrap());
    user_with(&server, "ALL");
    let check = |(number, &rule): (usize, &Rule)| {
        let subject = OnMySql {
            table: format!("rule_{number}"),
            proxy: server.proxy().unwrap(),
            server: Arc::clone(&server),
        };
        tokio::spawn(async move { assert_conforms(rule.name(), &subject, LACKING).await })
    };
    let checks = stream::iter(Rule::ALL.iter().enumerate()).map(check);
    let results: Vec<_> = checks.buffer_unordered(6).collect().await;
    let broken: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

/// A table, and a proxy with which a rule can fail without disturbing the others.
struct OnMySql {
    table: String,
    proxy: Proxy,
    server: Arc<MySql>,
}

impl OnMySql {
    fn url(&self) -> String {
        let login = format!("app:{PASSWORD}@");
        let url = self.proxy.url().replace("root@", &login);
        format!("{url}?table={}", self.table)
    }
}

#[async_trait]
impl Subject for OnMySql {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(open(&self.url()))
    }

    async fn open_another_store(&self) -> Result<Arc<dyn LockNode>, Lacking> {
        Ok(Arc::new(open(&(self.url() + "_other"))))
    }

    fn secrets(&self) -> Result<Vec<String>, Lacking> {
        Ok(vec![PASSWORD.into()])
    }

    async fn put_foreign(&self, resource: &Resource) -> Result<(), Lacking> {
        create_table(&self.server, &self.url());
        let row = format!("{}, 'foreign', {}", key(resource.as_str()), i64::MAX);
        let sql = format!("INSERT INTO {} VALUES ({row})", self.table);
        self.server.sql(&sql).unwrap();
        Ok(())
    }

    async fn read_foreign(&self, resource: &Resource) -> Result<Vec<u8>, Lacking> {
        let key = key(resource.as_str());
        let sql = format!("SELECT * FROM {} WHERE id = {key}", self.table);
        Ok(self.server.sql(&sql).unwrap().into_bytes())
    }

    async fn cut_connections(&self) -> Result<(), Lacking> {
        self.proxy.cut();
        Ok(())
    }

    async fn make_unreachable(&self) -> Result<(), Lacking> {
        self.proxy.refuse();
        self.proxy.cut();
        Ok(())
    }
}
