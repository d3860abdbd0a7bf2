//! Protects the fencing counters against faulty nodes and clients.

use std::time::{Duration, SystemTime};

use crate::{
    node::{NodeError, Operation, Reply},
    types::{ConfigError, FailureKind, Fence, NodeResponse, Vote},
};

/// Rejects a fencing counter that is implausibly large, or that the node has declined to raise.
pub(super) fn check_counter(
    label: &str,
    operation: Operation,
    reply: Reply,
) -> Result<Reply, NodeError> {
    let Some(counter) = NodeResponse::Vote(reply.vote).fence() else {
        return Ok(reply);
    };
    let error = |reason| NodeError::new(label, FailureKind::Protocol).with_source(reason);
    if let (Operation::RaiseFence(fence), Vote::Granted { .. }) = (operation, reply.vote)
        && counter < fence
    {
        let reason = format!("the fencing token {fence} is days ahead of this node's clock");
        return Err(error(reason));
    }
    check_fence(counter).map_err(|reason| error(reason.to_string()))?;
    Ok(reply)
}

/// Rejects a fencing token that is implausibly large.
///
/// Counters follow the Unix time in microseconds, so a genuine token is never far ahead of the
/// clock. Without this check, one faulty node or client could push the counters to their maximum.
#[expect(
    clippy::disallowed_methods,
    reason = "counters follow Unix time, not the runtime's clock"
)]
pub(crate) fn check_fence(fence: Fence) -> Result<(), ConfigError> {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let ahead = Duration::from_micros(fence.get()).saturating_sub(now);
    if ahead <= MAX_FENCE_AHEAD {
        return Ok(());
    }
    let days = ahead.as_secs() / (24 * 3600);
    Err(ConfigError::new(format!(
        "the fencing token {fence} is {days} days ahead of this machine's clock"
    )))
}

/// Nodes accept fencing tokens from clients that put a counter up to one day ahead of the node's
/// clock. The second day allows for clock skew between the node and this machine.
const MAX_FENCE_AHEAD: Duration = Duration::from_secs(2 * 24 * 3600);
