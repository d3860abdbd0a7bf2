//! Reads and replaces a schedule's record on the nodes.
//!
//! A node can't change a key's value, so each one has two keys for the record, and a write replaces
//! whichever is older there. A writer that crashes halfway thus leaves every node its newest
//! record. Both steps of the replacement are conditional, so a writer whose snapshot is out of date
//! changes nothing.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{StreamExt, future::ready, stream::FuturesUnordered};

use super::record::ScheduleRecord;
use crate::{
    fanout::{CallResult, LockId, Nodes, SLOW_NODE_TIMEOUT, read_responsive},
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
    failed: FailedWrites,
}

/// The writes that have failed since the last successful one, each with the record that it was
/// meant to replace. Only this process knows that their attempts never started.
#[derive(Debug, Default)]
struct FailedWrites(VecDeque<(Token, Option<ScheduleRecord>)>);

/// The result of reading the record from a majority.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The newest record on any node that responded, as if this process's failed writes hadn't
    /// happened.
    pub(super) record: Option<ScheduleRecord>,
    /// The newest record including those writes, which the next write has to outrank.
    newest: Option<ScheduleRecord>,
    /// How much longer its node keeps that one.
    pub(super) remaining: Option<Duration>,
    older_keys: Vec<OlderKey>,
}

/// The key that the next write replaces on one node.
#[derive(Debug)]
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
            failed: FailedWrites::default(),
        })
    }

    /// Reads the record from the first majority to respond.
    pub(super) async fn peek(&self) -> Result<Option<ScheduleRecord>, Error> {
        Ok(self.read_within(Duration::ZERO).await?.record)
    }

    /// Reads the record from every responsive node, in preparation for a write.
    pub(super) async fn read(&self) -> Result<Snapshot, Error> {
        self.read_within(SLOW_NODE_TIMEOUT).await
    }

    /// Replaces the record in `snapshot` on a majority. The caller must hold the job's lock.
    ///
    /// A write that fails isn't taken back, since another writer may already have deleted the
    /// record before it. Other processes may therefore count an attempt that never started.
    pub(super) async fn write(
        &mut self,
        snapshot: Snapshot,
        record: ScheduleRecord,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<(), Error> {
        let nodes = &self.nodes;
        let label = record.replacing(snapshot.newest, now).to_label()?;
        let token = nodes.random_token(Some(&label))?;
        let ttl = Ttl::try_new(ttl)?;
        nodes.connect_to_acquire().await;
        let replace = |key: OlderKey| key.replace(Arc::clone(nodes), token.clone(), ttl);
        let mut writes: FuturesUnordered<_> =
            snapshot.older_keys.into_iter().map(replace).collect();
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
                self.failed = FailedWrites::default();
                return Ok(());
            }
        }
        self.failed.push(token, snapshot.record);
        responses.time_out();
        let report = Report::new(&nodes.labels, Action::Acquire, &self.keys, responses)
            .with_errors(errors, nodes.node_timeout(ttl));
        Err(Error::Unavailable(Box::new(report)))
    }

    async fn read_within(&self, slow_node_timeout: Duration) -> Result<Snapshot, Error> {
        let keys = self.keys.clone();
        let read = read_responsive(&self.nodes, keys, NodeSet::EMPTY, slow_node_timeout);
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
                if record > snapshot.newest {
                    snapshot.newest = record;
                    snapshot.remaining = remaining;
                }
                snapshot.record = snapshot.record.max(self.failed.undo(&token, record));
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

impl FailedWrites {
    /// Bounds the memory used while writes keep failing. If a forgotten write has reached a node,
    /// its attempt counts, as it does for every other process.
    const CAPACITY: usize = 1000;

    fn push(&mut self, token: Token, previous: Option<ScheduleRecord>) {
        self.0.push_front((token, previous));
        self.0.truncate(Self::CAPACITY);
    }

    /// Returns the previous record if `token` belongs to a failed write, and `record` otherwise.
    fn undo(&self, token: &Token, record: Option<ScheduleRecord>) -> Option<ScheduleRecord> {
        let failed = self.0.iter().find(|(failed, _)| failed == token);
        failed.map_or(record, |(_, previous)| *previous)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_failed_writes_are_remembered() {
        let record = ScheduleRecord::from_label("v1,1,00000000000000ab,2,3000,1,3005,,");
        assert!(record.is_some());
        let token = |index: usize| Token::try_from_bytes(format!("token-{index}")).unwrap();
        let mut failed = FailedWrites::default();
        for index in 0..=FailedWrites::CAPACITY {
            failed.push(token(index), None);
        }
        assert_eq!(failed.undo(&token(0), record), record);
        assert_eq!(failed.undo(&token(1), record), None);
        assert_eq!(failed.undo(&token(FailedWrites::CAPACITY), record), None);
    }
}
