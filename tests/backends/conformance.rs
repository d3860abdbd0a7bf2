//! Runs the `redlock-testkit` conformance suite against a real server for each backend.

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

// Databases on one Redis server share its identity and pub/sub channels, so they can't isolate the
// rules. Instead, `tests/redis/conformance` starts a server per rule and connection type.
on_each_backend!(#[ignore = "slow"] sync all_rules_hold, except: redis);
#[tokio::main(worker_threads = 2)]
async fn all_rules_hold(kind: BackendKind) {
    let backend = Arc::new(kind.start());
    assert_all_rules(
        |name| OnBackend::new(kind, &backend, name),
        &skipped_rules(kind),
    )
    .await;
}

/// Returns the rules that don't apply to a backend.
fn skipped_rules(kind: BackendKind) -> Vec<&'static str> {
    // On these backends, locks always expire and survive restarts, and there is no script cache.
    let common = [
        "extend_never_adds_expiry",
        "quarantine",
        "flushed_scripts_are_reloaded",
    ];
    let specific: &[_] = match kind {
        BackendKind::Redis => unreachable!("Redis has its own suite"),
        // The table contains only locks and doesn't count subscribers.
        BackendKind::Postgres => &[
            "unrelated_data",
            "dropping_stream_unsubscribes",
            "cancelled_subscribe_leaves_no_subscription",
        ],
        BackendKind::MySql => &["notifications"],
        // `tests/kubernetes` checks that errors don't leak the service account token.
        BackendKind::Kubernetes => &["notifications", "credentials_are_redacted"],
    };
    [&common, specific].concat()
}

/// One rule's private store on a shared server, with its own proxy so that its faults don't affect
/// other rules.
struct OnBackend {
    name: String,
    proxy: Proxy,
    backend: Arc<Backend>,
    kind: BackendKind,
    other: OnceLock<Backend>,
}

impl OnBackend {
    fn new(kind: BackendKind, backend: &Arc<Backend>, name: String) -> Self {
        let url = backend.server().add_store(&name).unwrap();
        Self {
            name,
            proxy: backend.proxy_for(&url),
            backend: Arc::clone(backend),
            kind,
            other: OnceLock::new(),
        }
    }
}

#[async_trait]
impl Subject for OnBackend {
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
        let server = self.backend.server();
        if_supported(server.put_unrelated_data(&self.name, resource.as_str()))
    }

    async fn read_unrelated_data(&self, resource: &Resource) -> Result<Vec<u8>, Unsupported> {
        let server = self.backend.server();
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
