//! Reads and replaces a schedule's record on the nodes.
//!
//! A node can't change a key's value, so each one has two keys for the record, and a write replaces
//! whichever is older there. A writer that crashes halfway thus leaves every node its newest
//! record. Both steps of the replacement are conditional, so a writer whose snapshot is out of date
//! changes nothing.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{StreamExt, future::ready, stream::FuturesUnordered};

use super::record::ScheduleRecord;
use crate::{
    fanout::{CallResult, Fanout, LockId, Nodes, SLOW_NODE_TIMEOUT, read_responsive},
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
    /// The writes that have failed since the last successful one. Reads ignore them, since they can
    /// overtake the requests that take those writes back.
    failed: Vec<Token>,
}

/// The result of reading the record from a majority.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The newest record on any node that responded.
    pub(super) record: Option<ScheduleRecord>,
    /// How much longer that node keeps it.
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
            failed: Vec::new(),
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
    /// A write that fails is taken back, so that an attempt that never started doesn't count.
    pub(super) async fn write(
        &mut self,
        snapshot: Snapshot,
        record: ScheduleRecord,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<(), Error> {
        let nodes = &self.nodes;
        let label = record.replacing(snapshot.record, now).to_label()?;
        let token = nodes.random_token(Some(&label))?;
        let ttl = Ttl::try_new(ttl)?;
        nodes.connect_to_acquire().await;
        let replace = |key: OlderKey| key.replace(Arc::clone(nodes), token.clone(), ttl);
        let mut writes: FuturesUnordered<_> =
            snapshot.older_keys.into_iter().map(replace).collect();
        let mut responses = Responses::new(nodes.quorum);
        let mut errors = Vec::new();
        let mut sent = Vec::new();
        while let Some((calls, call)) = writes.next().await {
            let mut responded = NodeSet::EMPTY;
            if let Some(call) = call {
                responded.insert(call.node);
                responses.record(call.node, call.response());
                errors.extend(call.result.err().map(|error| (call.node, error)));
            }
            if responses.granted().len() >= nodes.quorum.majority() {
                // Let the slower nodes finish in the background.
                nodes.background.spawn(writes.for_each(|_| ready(())));
                self.failed.clear();
                return Ok(());
            }
            sent.push((calls, responded));
        }
        self.failed.push(token);
        let deadline = nodes.now().saturating_add(ROLLBACK_TIMEOUT);
        for (mut calls, responded) in sent {
            let written = responded.intersection(responses.may_have_key());
            calls.release(written, RELEASE, deadline);
            let rollback = calls.drain(deadline, |_, _| Some(RELEASE));
            nodes.background.spawn(rollback);
        }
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
                let record = record.filter(|_| !self.failed.contains(&token));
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
    /// Deletes the key and sets it to `token`. Returns the second request and its result, which is
    /// `None` if it's still in flight after the node timeout.
    async fn replace(
        self,
        nodes: Arc<Nodes>,
        token: Token,
        ttl: Ttl,
    ) -> (Fanout, Option<CallResult>) {
        let send = |token, operation| {
            let resources = ResourceSet::from(&self.resource);
            let target = [self.node].into_iter().collect();
            let deadline = nodes.now().saturating_add(nodes.node_timeout(ttl));
            nodes.send(target, &LockId { resources, token }, operation, deadline)
        };
        if let Some(old) = self.token.clone() {
            // If this fails, the node refuses the next request.
            send(old, RELEASE).next().await;
        }
        let mut calls = send(token, Operation::Acquire { ttl, fence: None });
        let call = calls.next().await;
        (calls, call)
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

const RELEASE: Operation = Operation::Release { notify: false };

/// How long to keep trying to take back a failed write. If it stays, it costs its tick one attempt.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(600);
