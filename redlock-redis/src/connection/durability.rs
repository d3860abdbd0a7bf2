//! Waiting for locks to be replicated or persisted.

use std::time::Duration;

use redlock_core::FailureKind;

use crate::adapter::{ClientError, Command, Value};

/// A requirement that a lock be replicated or persisted before it counts as granted.
///
/// After acquiring or extending a lock, the node sends `WAIT` or `WAITAOF` on the same connection.
/// **This blocks the connection until the server replies**, delaying all other locks on the node.
/// If the grant isn't confirmed in time, the request fails and the lock is released. While fewer
/// replicas are online than you require, the node can't grant or renew any lock.
///
/// This reduces the risk of losing a lock in a failover but doesn't eliminate it, since a replica
/// that never received the lock may still be promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    replicas: u32,
    medium: Medium,
    timeout: Duration,
}

/// Where a grant must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Medium {
    Memory,
    Disk,
}

impl Durability {
    /// Requires `replicas` replicas to acknowledge the grant within the given time, using `WAIT`.
    ///
    /// `timeout` must be shorter than both the node's response timeout and the lock's node timeout.
    #[must_use]
    pub const fn replicated(replicas: u32, timeout: Duration) -> Self {
        Self {
            replicas,
            medium: Medium::Memory,
            timeout,
        }
    }

    /// Requires the server and `replicas` replicas to write the grant to disk within the given
    /// time, using `WAITAOF`.
    ///
    /// The server must be running Valkey or at least Redis 7.2, with `appendonly yes` and
    /// `appendfsync always`. With any other setting, a server may confirm writes that it hasn't
    /// synced, so the node rejects it. Checking this requires the `+info` and `+config|get`
    /// permissions. The replicas need the same settings, which the node can't check.
    #[must_use]
    pub const fn persisted(replicas: u32, timeout: Duration) -> Self {
        Self {
            replicas,
            medium: Medium::Disk,
            timeout,
        }
    }

    pub(crate) fn requires_disk(self) -> bool {
        self.medium == Medium::Disk
    }

    /// Builds the command that waits for the last write to become durable.
    pub(crate) fn command(self) -> Command<'static> {
        // Send at least 1 ms, because Redis treats a timeout of zero as unlimited.
        let millis = u64::try_from(self.timeout.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, MAX_WAIT_MILLIS);
        let command = match self.medium {
            Medium::Memory => Command::new("WAIT"),
            Medium::Disk => Command::new("WAITAOF").arg(1),
        };
        command.arg(u64::from(self.replicas)).arg(millis)
    }

    /// Checks that the reply to [`command`](Self::command) meets the requirement.
    pub(crate) fn check(self, reply: Value) -> Result<(), ClientError> {
        let required = i64::from(self.replicas);
        let is_durable = match reply {
            Value::Int(count) => count >= required,
            // `WAITAOF` returns the local count followed by the replica count.
            Value::Array(counts) => {
                matches!(counts[..], [Value::Int(1..), Value::Int(count)] if count >= required)
            }
            _ => return Err(ClientError::unexpected_reply()),
        };
        if is_durable {
            return Ok(());
        }
        let timeout = self.timeout;
        let reason = format!("the lock did not reach enough replicas or disks within {timeout:?}");
        Err(ClientError::new(FailureKind::Other, reason))
    }
}

/// An hour.
const MAX_WAIT_MILLIS: u64 = 3_600_000;
