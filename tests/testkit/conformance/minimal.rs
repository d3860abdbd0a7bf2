//! Runs the conformance suite against an in-memory node and a subject that implement only the
//! required methods.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use redlock_testkit::conformance::{Outcome, Report, Rule, Subject, check};
use redlocks::node::{
    Capability, KeyState, LockNode, NodeError, NodeInfo, Operation, Reply, Request, Resource,
    Token, Vote, async_trait,
};
use tokio::time::Instant;

/// Maps each lock to its holder and expiry.
#[derive(Clone, Debug, Default)]
struct MinimalNode(Arc<Mutex<HashMap<Resource, (Token, Instant)>>>);

#[async_trait]
impl LockNode for MinimalNode {
    fn label(&self) -> &str {
        "minimal"
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        if request.resources.len() > 1 {
            return Err(NodeError::unsupported(self.label()));
        }
        let resource = request.resource();
        let mut locks = self.0.lock().unwrap();
        let now = Instant::now();
        locks.retain(|_, (_, expiry)| *expiry >= now);
        let vote = match (request.operation, locks.get_mut(resource)) {
            (_, Some((holder, expiry))) if *holder != request.token => {
                Vote::held_by(holder.fingerprint(), Some(*expiry - now))
            }
            (Operation::Acquire { fence: None, .. }, Some(_)) => Vote::granted(),
            (Operation::Acquire { ttl, fence: None }, None) => {
                locks.insert(resource.clone(), (request.token.clone(), now + ttl.get()));
                Vote::granted()
            }
            (Operation::Extend { .. } | Operation::Release { .. }, None) => Vote::not_held(),
            (Operation::Extend { ttl }, Some((_, expiry))) => {
                *expiry = Instant::max(*expiry, now + ttl.get());
                Vote::granted()
            }
            (Operation::Release { .. }, Some(_)) => {
                locks.remove(resource);
                Vote::granted()
            }
            _ => return Err(NodeError::unsupported(self.label())),
        };
        Ok(vote.into())
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        let now = Instant::now();
        match self.0.lock().unwrap().get(resource) {
            Some((token, expiry)) if *expiry >= now => {
                Ok(KeyState::held(token.clone(), Some(*expiry - now)))
            }
            _ => Ok(KeyState::Free),
        }
    }
}

/// A node that advertises a capability it doesn't implement.
#[derive(Clone, Debug)]
struct MisreportingNode(MinimalNode, Capability);

#[async_trait]
impl LockNode for MisreportingNode {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        self.0.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new().with(self.1)
    }
}

pub(super) struct Store<N>(pub(super) N);

#[async_trait]
impl<N: LockNode + Clone> Subject for Store<N> {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(self.0.clone())
    }
}

/// The skip list matches the one in `docs/custom-backends.md`.
mod rules {
    use super::{MinimalNode, Store};

    redlock_testkit::conformance_tests! {
        #[tokio::test(start_paused = true)]
        Store(MinimalNode::default()),
        skip:
            multi_lock, fencing, notifications, queue, admin, quarantine, server_id, unrelated_data,
            outages, extend_never_adds_expiry, credentials_are_redacted,
            flushed_scripts_are_reloaded, node_reconnects_after_disconnect
    }
}

#[tokio::test(start_paused = true)]
async fn rules_for_required_methods_are_not_skipped() {
    let report = Report::run("minimal", async || Store(MinimalNode::default())).await;
    let passed = report
        .outcomes()
        .filter(|(_, _, outcome)| **outcome == Outcome::Passed);
    assert_eq!(passed.count(), 35, "{report}");
}

#[tokio::test(start_paused = true)]
async fn advertising_unimplemented_capability_fails() {
    for (capability, name) in [
        (Capability::MultiLock, "multi_lock_acquires_every_resource"),
        (Capability::Fencing, "counter_increases_with_each_holder"),
        (Capability::Notifications, "release_notifies_subscribers"),
        (Capability::Queue, "unsupported_requests_are_rejected"),
        (Capability::Admin, "list_returns_all_locks"),
    ] {
        let subject = Store(MisreportingNode(MinimalNode::default(), capability));
        let outcome = check(Rule::named(name).unwrap(), &subject).await;
        assert!(
            matches!(outcome, Outcome::Failed(_)),
            "{capability:?}: {outcome:?}"
        );
    }
}
