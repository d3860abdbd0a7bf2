//! Reads and replaces a schedule's record on the nodes.
//!
//! A node can't change a key's value, so each one has two keys for the record, and a write replaces
//! whichever is older there. A writer that crashes halfway thus leaves every node its newest
//! record. Both steps of the replacement are conditional, so a writer whose snapshot is out of date
//! changes nothing.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, future::ready, stream::FuturesUnordered};

use super::record::ScheduleRecord;
use crate::{
    fanout::{CallResult, LockId, Nodes, Priority, SLOW_NODE_TIMEOUT, read_responsive},
    held::Guard,
    node::Operation,
    outcome::{Action, Error, Report},
    rules::{NodeSet, Responses},
    types::{ConfigError, KeyState, Part, PartNames, Resource, ResourceSet, Token, Ttl},
};

/// The keys that store one schedule's record.
#[derive(derive_more::Debug)]
pub(super) struct Store {
    #[debug(skip)]
    nodes: Arc<Nodes>,
    keys: ResourceSet,
}

/// The result of reading the record from a majority.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The newest record on any node that responded.
    pub(super) record: Option<ScheduleRecord>,
    /// How much longer its node keeps that one.
    pub(super) remaining: Option<Duration>,
    older_keys: Vec<OlderKey>,
}

/// The key that the next write replaces on one node.
#[derive(Clone, Debug)]
struct OlderKey {
    node: usize,
    resource: Resource,
    token: Option<Token>,
}

impl Store {
    pub(super) fn new(
        nodes: &Arc<Nodes>,
        key_prefix: &str,
        name: &Resource,
    ) -> Result<Self, ConfigError> {
        let names = PartNames::new(key_prefix, name.clone());
        let keys = [0, 1].map(|index| names.resource(Part::Record(index)));
        Ok(Self {
            nodes: Arc::clone(nodes),
            keys: ResourceSet::try_new(keys)?,
        })
    }

    /// Reads the record from the first majority to respond.
    pub(super) async fn peek(&self) -> Result<Option<ScheduleRecord>, Error> {
        let snapshot = self.read_within(Duration::ZERO, Priority::Normal).await?;
        Ok(snapshot.record)
    }

    /// Reads the record from every responsive node, in preparation for a write.
    pub(super) async fn read(&self) -> Result<Snapshot, Error> {
        self.read_within(SLOW_NODE_TIMEOUT, Priority::NextStep)
            .await
    }

    /// Replaces the record in `snapshot` on a majority, and returns it as readers will see it.
    ///
    /// A write that fails isn't taken back, since another writer may already have deleted the
    /// record before it. The lock's next holder would count an attempt that never started, so the
    /// write is retried for up to `patience` while `guard` holds the job's lock.
    pub(super) async fn write(
        &self,
        guard: &Guard,
        mut snapshot: Snapshot,
        record: ScheduleRecord,
        ttl: Duration,
        patience: Duration,
    ) -> Result<ScheduleRecord, Error> {
        let nodes = &self.nodes;
        let token = nodes.random_token(Some(&record.to_label()?))?;
        let ttl = Ttl::try_new(ttl)?;
        let give_up_at = nodes.now().saturating_add(patience);
        loop {
            guard.check()?;
            let Err(error) = self.try_write(&snapshot, &token, ttl).await else {
                return Ok(decode(self.keys.first(), &token)?);
            };
            let retry_at = nodes.now().saturating_add(RETRY_DELAY);
            if !error.is_transient() || retry_at >= give_up_at {
                return Err(error);
            }
            nodes.timer(retry_at).await;
            self.add_missing_nodes(&mut snapshot).await;
        }
    }

    /// Adds the nodes that were too slow for `snapshot`, since a majority may now need them.
    async fn add_missing_nodes(&self, snapshot: &mut Snapshot) {
        let known: NodeSet = snapshot.older_keys.iter().map(|key| key.node).collect();
        if known.len() < self.nodes.count()
            && let Ok(fresh) = self.read().await
        {
            let keys = fresh.older_keys.into_iter();
            snapshot
                .older_keys
                .extend(keys.filter(|key| !known.contains(key.node)));
        }
    }

    async fn try_write(&self, snapshot: &Snapshot, token: &Token, ttl: Ttl) -> Result<(), Error> {
        let nodes = &self.nodes;
        nodes.connect_to_acquire().await;
        let replace = |key: &OlderKey| key.clone().replace(Arc::clone(nodes), token.clone(), ttl);
        let mut writes: FuturesUnordered<_> = snapshot.older_keys.iter().map(replace).collect();
        let mut responses = Responses::new(nodes.quorum);
        let mut errors = Vec::new();
        while let Some(call) = writes.next().await {
            if let Some(call) = call {
                responses.record(call.node, call.response());
                errors.extend(call.result.err().map(|error| (call.node, error)));
            }
            if responses.granted().len() >= nodes.quorum.majority() {
                // Let the slower nodes finish in the background.
                nodes.background.spawn(writes.for_each(|_| ready(())));
                return Ok(());
            }
        }
        responses.time_out();
        let report = Report::new(&nodes.labels, Action::Acquire, &self.keys, responses)
            .with_errors(errors, nodes.node_timeout(ttl));
        Err(Error::Unavailable(Box::new(report)))
    }

    async fn read_within(
        &self,
        slow_node_timeout: Duration,
        priority: Priority,
    ) -> Result<Snapshot, Error> {
        let keys = self.keys.clone();
        let read = read_responsive(
            &self.nodes,
            keys,
            NodeSet::EMPTY,
            slow_node_timeout,
            priority,
        );
        let responses = read.await?;
        self.nodes.check_servers()?;
        let mut snapshot = Snapshot::default();
        for (node, states) in responses {
            let mut keys = Vec::new();
            for (resource, state) in self.keys.iter().zip(states) {
                let KeyState::Held { token, remaining } = state else {
                    keys.push((None, resource, None));
                    continue;
                };
                let record = Some(decode(resource, &token)?);
                if record > snapshot.record {
                    snapshot.record = record;
                    snapshot.remaining = remaining;
                }
                keys.push((record, resource, Some(token)));
            }
            let older = keys.into_iter().min().map(|(_, resource, token)| OlderKey {
                node,
                resource: resource.clone(),
                token,
            });
            snapshot.older_keys.extend(older);
        }
        Ok(snapshot)
    }
}

impl OlderKey {
    /// Deletes the key and sets it to `token`. Returns `None` if the node doesn't respond in time.
    async fn replace(self, nodes: Arc<Nodes>, token: Token, ttl: Ttl) -> Option<CallResult> {
        let send = |token, operation| {
            let resources = ResourceSet::from(&self.resource);
            let target = [self.node].into_iter().collect();
            let deadline = nodes.now().saturating_add(nodes.node_timeout(ttl));
            nodes.send(target, &LockId { resources, token }, operation, deadline)
        };
        if let Some(old) = self.token.clone() {
            // If this fails, the node refuses the next request.
            send(old, Operation::Release { notify: false }).next().await;
        }
        let acquire = Operation::Acquire { ttl, fence: None };
        send(token, acquire).next().await
    }
}

fn decode(key: &Resource, token: &Token) -> Result<ScheduleRecord, ConfigError> {
    let record = token.owner().and_then(ScheduleRecord::from_label);
    record.ok_or_else(|| {
        ConfigError::new(format!(
            "the schedule record in {key:?} has an unknown format: upgrade redlocks, or reset that \
             key if no newer version uses it"
        ))
    })
}

const RETRY_DELAY: Duration = Duration::from_millis(250);
