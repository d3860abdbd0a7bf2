//! The storage behind [`Node`], and the [`Subject`] that exposes it to the conformance suite.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use futures::stream::BoxStream;
use redlock_core::{
    Fence, LockNode, Notification, Resource, RestartPolicy, Runtime, Token, TokioRuntime, Ttl,
    async_trait,
};
use redlock_testkit::{
    MemoryNode,
    conformance::{Subject, Unsupported},
};
use tokio::time::Instant;

use crate::conformance::{
    defect::Defect::{
        self, EachNodeHasItsOwnStore, HasNoQuarantine, StreamsOutliveTheirConnections,
    },
    node::Node,
};

/// A store whose nodes all have the same defect.
pub(crate) struct DefectiveStore {
    store: Arc<Store>,
    defect: Option<Defect>,
}

impl DefectiveStore {
    pub(crate) fn new(defect: Option<Defect>) -> Self {
        Self {
            store: Store::new(),
            defect,
        }
    }

    fn close_subscriptions(&self) {
        if self.defect != Some(StreamsOutliveTheirConnections) {
            self.store.locks.close_subscriptions();
        }
    }
}

pub(crate) struct Store {
    pub(crate) locks: MemoryNode,
    pub(crate) created: Instant,
    extras: Mutex<Extras>,
    /// Whether the store is unreachable.
    pub(crate) unreachable: AtomicBool,
    /// Whether the store still has the scripts that nodes have prepared.
    pub(crate) prepared: AtomicBool,
    /// The connection generation, incremented whenever connections are closed.
    pub(crate) connection: AtomicU64,
}

/// State that the store tracks alongside its locks.
#[derive(Default)]
pub(crate) struct Extras {
    /// Keys that hold unrelated data instead of a lock.
    pub(crate) foreign: BTreeMap<Resource, Vec<u8>>,
    /// Locks without an expiry.
    pub(crate) non_expiring: BTreeMap<Resource, Token>,
    /// The last holder of each resource.
    pub(crate) last: BTreeMap<Resource, Token>,
    /// The resources whose last holder has not released them.
    pub(crate) unreleased: BTreeSet<Resource>,
    /// The maximum TTL that the quarantine allows.
    pub(crate) max_ttl: Option<Ttl>,
    /// The highest fencing token issued so far.
    pub(crate) max_fence: Fence,
    /// Subscriptions that are never closed.
    pub(crate) leaked: Vec<BoxStream<'static, Notification>>,
    nodes: u64,
}

impl Store {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            locks: MemoryNode::named("full"),
            created: Instant::now(),
            extras: Mutex::default(),
            unreachable: AtomicBool::new(false),
            prepared: AtomicBool::new(true),
            connection: AtomicU64::new(0),
        })
    }

    fn open(self: &Arc<Self>, defect: Option<Defect>) -> Arc<dyn LockNode> {
        let store = match defect {
            Some(EachNodeHasItsOwnStore) => Self::new(),
            _ => Arc::clone(self),
        };
        let number = {
            let mut extras = self.extras();
            extras.nodes += 1;
            extras.nodes
        };
        Arc::new(Node::new(store, defect, number))
    }

    pub(crate) fn extras(&self) -> MutexGuard<'_, Extras> {
        self.extras.lock().expect("the mutex is not poisoned")
    }
}

#[async_trait]
impl Subject for DefectiveStore {
    async fn open(&self) -> Arc<dyn LockNode> {
        self.store.open(self.defect)
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    async fn open_independent_node(&self) -> Result<Arc<dyn LockNode>, Unsupported> {
        Ok(Store::new().open(self.defect))
    }

    fn secrets(&self) -> Result<Vec<String>, Unsupported> {
        Ok(vec![PASSWORD.into()])
    }

    async fn put_unrelated_data(&self, resource: &Resource) -> Result<(), Unsupported> {
        self.store
            .extras()
            .foreign
            .insert(resource.clone(), b"a list".to_vec());
        Ok(())
    }

    async fn read_unrelated_data(&self, resource: &Resource) -> Result<Vec<u8>, Unsupported> {
        Ok(self
            .store
            .extras()
            .foreign
            .get(resource)
            .cloned()
            .unwrap_or_default())
    }

    async fn put_without_expiry(
        &self,
        resource: &Resource,
        token: &Token,
    ) -> Result<(), Unsupported> {
        self.store
            .extras()
            .non_expiring
            .insert(resource.clone(), token.clone());
        Ok(())
    }

    async fn flush_script_cache(&self) -> Result<(), Unsupported> {
        self.store.prepared.store(false, SeqCst);
        Ok(())
    }

    async fn close_connections(&self) -> Result<(), Unsupported> {
        self.store.connection.fetch_add(1, SeqCst);
        self.close_subscriptions();
        Ok(())
    }

    async fn open_in_quarantine(&self, max_ttl: Ttl) -> Result<Arc<dyn LockNode>, Unsupported> {
        if self.defect != Some(HasNoQuarantine) {
            self.store
                .locks
                .restart_policy(RestartPolicy::Quarantine { max_ttl });
        }
        self.store.extras().max_ttl = Some(max_ttl);
        self.store.locks.crash_with_data_loss();
        self.store.locks.restart();
        Ok(self.open().await)
    }

    async fn count_subscribers(&self, resource: &Resource) -> Result<usize, Unsupported> {
        Ok(self.store.locks.subscription_count(resource))
    }

    async fn make_unreachable(&self) -> Result<(), Unsupported> {
        self.store.unreachable.store(true, SeqCst);
        self.close_subscriptions();
        Ok(())
    }
}

pub(crate) const PASSWORD: &str = "open sesame";
