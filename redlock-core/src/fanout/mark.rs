//! Stores the mark of a scheduled job.

use std::sync::Arc;

use futures::StreamExt;

use super::{lock_id::LockId, nodes::Nodes};
use crate::{
    node::Operation,
    outcome::{Action, Error, Report},
    rules::{LateResponse, NodeSet, Responses},
    types::Ttl,
};

/// Sends a mark to each node once. Succeeds when a majority has a mark, set by any client.
///
/// A mark is a record, not a lock, so nothing deletes it after a failure. A request that has timed
/// out may still be carried out, and the next try counts on its key.
pub(crate) async fn store_mark(nodes: &Arc<Nodes>, mark: &LockId, ttl: Ttl) -> Result<(), Error> {
    nodes.background.start()?;
    nodes.connect().await;
    let timeout = nodes.node_timeout(ttl);
    let deadline = nodes.now().after(timeout);
    let operation = Operation::Acquire { ttl, fence: None };
    let mut calls = nodes.send(nodes.quorum.all(), mark, operation, deadline);
    let mut responses = Responses::new(nodes.quorum);
    let mut errors = Vec::new();
    while let Some(answer) = calls.next().await {
        responses.record(answer.node, answer.response());
        if let Err(error) = answer.result {
            errors.push((answer.node, error));
        }
        if responses.granted().union(responses.refused()).len() >= nodes.quorum.majority() {
            // The slower nodes get the mark too.
            let release = Operation::Release { notify: false };
            let keep = |_, _| LateResponse::Keep;
            nodes
                .background
                .run(calls.finish(NodeSet::EMPTY, deadline, release, keep));
            return Ok(());
        }
    }
    responses.time_out();
    let report = Report::new(
        &nodes.labels,
        Action::Acquire,
        &mark.resources,
        responses,
        errors,
        timeout,
    );
    Err(Error::Unavailable(Box::new(report)))
}
