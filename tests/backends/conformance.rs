//! The conformance suite of `redlock-testkit`.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use redlock_testkit::conformance::{Subject, Unsupported};
use redlocks::node::{LockNode, Resource, async_trait};
use redlocks_tests::{
    backend::{Backend, BackendKind, PASSWORD},
    conformance::assert_all_rules,
    on_each_backend,
    server::{Proxy, ServerError},
};

use crate::support::open;

// The databases of one Redis server share its identity and its channels. So `tests/redis/conformance`
// starts a server for each rule, and does that for each kind of connection.
on_each_backend!(#[ignore = "slow"] sync all_rules_hold, except: redis);
#[tokio::main(worker_threads = 2)]
async fn all_rules_hold(kind: BackendKind) {
    let store = Arc::new(kind.start());
    assert_all_rules(
        |name| OnStore::new(kind, &store, name),
        &skipped_rules(kind),
    )
    .await;
}

/// The rules that do not apply to a store.
fn skipped_rules(kind: BackendKind) -> Vec<&'static str> {
    // Each lock has an expiry, and survives a restart. The server keeps no scripts.
    let everywhere = [
        "extend_never_adds_expiry",
        "quarantine",
        "flushed_scripts_are_reloaded",
    ];
    let own: &[_] = match kind {
        BackendKind::Redis => unreachable!("Redis has its own suite"),
        // The table contains only locks, and does not count subscribers.
        BackendKind::Postgres => &[
            "unrelated_data",
            "dropping_stream_unsubscribes",
            "cancelled_subscribe_leaves_no_subscription",
        ],
        BackendKind::MySql => &["notifications"],
        // `tests/kubernetes` searches errors for the token of the account.
        BackendKind::Kubernetes => &["notifications", "credentials_are_redacted"],
    };
    [&everywhere, own].concat()
}

/// A store of its own on the server, and a proxy with which a rule can fail without disturbing the
/// others.
struct OnStore {
    name: String,
    proxy: Proxy,
    store: Arc<Backend>,
    kind: BackendKind,
    other: OnceLock<Backend>,
}

impl OnStore {
    fn new(kind: BackendKind, store: &Arc<Backend>, name: String) -> Self {
        let url = store.server().add_store(&name).unwrap();
        Self {
            name,
            proxy: store.proxy_for(&url),
            store: Arc::clone(store),
            kind,
            other: OnceLock::new(),
        }
    }
}

#[async_trait]
impl Subject for OnStore {
    async fn open(&self) -> Arc<dyn LockNode> {
        open(&self.proxy.url())
    }

    fn clock_tolerance(&self) -> Duration {
        match self.kind {
            BackendKind::Kubernetes => Duration::from_secs(2),
            _ => Duration::ZERO,
        }
    }

    async fn open_independent_node(&self) -> Result<Arc<dyn LockNode>, Unsupported> {
        Ok(open(&self.other.get_or_init(|| self.kind.start()).url()))
    }

    fn secrets(&self) -> Result<Vec<String>, Unsupported> {
        if !self.proxy.url().contains(PASSWORD) {
            return Err(Unsupported::new("the URL has no password"));
        }
        Ok(vec![PASSWORD.into()])
    }

    async fn put_unrelated_data(&self, resource: &Resource) -> Result<(), Unsupported> {
        let server = self.store.server();
        if_supported(server.put_unrelated_data(&self.name, resource.as_str()))
    }

    async fn read_unrelated_data(&self, resource: &Resource) -> Result<Vec<u8>, Unsupported> {
        let server = self.store.server();
        if_supported(server.read_unrelated_data(&self.name, resource.as_str()))
            .map(String::into_bytes)
    }

    async fn close_connections(&self) -> Result<(), Unsupported> {
        self.proxy.cut();
        Ok(())
    }

    async fn make_unreachable(&self) -> Result<(), Unsupported> {
        self.proxy.refuse();
        self.proxy.cut();
        Ok(())
    }
}

fn if_supported<T>(result: Result<T, ServerError>) -> Result<T, Unsupported> {
    match result {
        Err(error @ ServerError::Unsupported(_)) => Err(Unsupported::new(error.to_string())),
        other => Ok(other.unwrap()),
    }
}
