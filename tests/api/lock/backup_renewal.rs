//! Verifies against in-memory nodes that the renewal thread takes over when renewals are late.
//!
//! The thread's clock can't be paused, so these tests run in real time. They use a TTL that never
//! elapses and wait for the renewals themselves, which a slow machine can only delay.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures::future::try_join_all;
use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind};
use redlocks::{
    Redlock, Renewal,
    node::{KeyState, LockNode, NodeError, Reply, Request, Resource},
};
use tokio::time::sleep;

use crate::support::{MS, Nodes, SECOND};

#[tokio::test]
async fn renewal_thread_takes_over_after_ordinary_renewals() {
    let nodes = Nodes::new(1);
    let lock = client_with_backup(&nodes).lock("r");
    let guard = lock.renewal(Renewal::every(20 * MS)).await.unwrap();
    let renewals = || nodes.memory(0).calls().extend;

    // Meanwhile, the thread checks the lock several times and finds nothing to do.
    wait_until("the runtime renews the lock", || renewals() >= 20).await;

    // A blocked runtime can't drive its connection, so only the backup responds.
    nodes.0[0].set_rule(|kind, _| match kind {
        RequestKind::Extend => Fault::Hang,
        _ => Fault::None,
    });
    let expiry = guard.lease().valid_until();
    block_until("the thread renews the lock", || {
        guard.lease().valid_until() > expiry
    });
    guard.check().unwrap();
}

/// Hanging renewals fill every slot on the runtime, so the thread gets to the queued ones first.
#[tokio::test]
async fn runtime_resumes_renewing_locks_that_the_thread_took_over() {
    const LOCKS: usize = 200;
    let nodes = Nodes::new(1);
    let attempted = Arc::new(Mutex::new(HashSet::new()));
    nodes.0[0].set_rule({
        let attempted = Arc::clone(&attempted);
        move |kind, resource| {
            let is_first_renewal =
                kind == RequestKind::Extend && attempted.lock().unwrap().insert(resource.clone());
            if is_first_renewal {
                Fault::Hang
            } else {
                Fault::None
            }
        }
    });
    let redlock = client_with_backup(&nodes);
    let locks = (0..LOCKS).map(|number| {
        let lock = redlock.lock(format!("r{number}"));
        lock.renewal(Renewal::every(300 * MS)).into_future()
    });
    let _guards = try_join_all(locks).await.unwrap();

    wait_until("the runtime has tried to renew every lock", || {
        attempted.lock().unwrap().len() == LOCKS
    })
    .await;
}

/// Returns a client whose renewal thread steps in after 100 ms, which is half the node timeout.
fn client_with_backup(nodes: &Nodes) -> Redlock {
    let builder = Redlock::builder().nodes(nodes.0.iter().cloned().map(WithBackup));
    builder
        .ttl(3600 * SECOND)
        .node_timeout(200 * MS)
        .build()
        .unwrap()
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(5 * MS).await;
    }
}

/// Like [`wait_until`], but blocks the runtime.
fn block_until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(5 * MS);
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// A node whose backup bypasses the injected faults, as a separate connection would.
#[derive(Debug)]
struct WithBackup(Arc<FaultyNode<MemoryNode>>);

#[async_trait]
impl LockNode for WithBackup {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        self.0.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }

    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        Some(Arc::new(self.0.inner().clone()))
    }
}
