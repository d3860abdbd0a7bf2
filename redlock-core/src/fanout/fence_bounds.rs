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
        let reason = format!("the fencing token {fence} is days ahead of the clock of this node");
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
    reason = "counters follow the calendar, not the clock of the runtime"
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
        "the fencing token {fence} is {days} days ahead of the clock of this machine"
    )))
}

/// A counter can be one day ahead of the clock of its node, because nodes accept such fences from
/// clients. The second day allows for a difference between that clock and the local one.
const MAX_FENCE_AHEAD: Duration = Duration::from_secs(2 * 24 * 3600);
